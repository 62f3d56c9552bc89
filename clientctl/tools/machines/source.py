"""The files of a checkout from which a release is built, and their archives. `deploy/release` imports this
before any library is installed."""

import gzip
import hashlib
import io
import os
import re
import tarfile
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

SOURCES: Final = (
    *("proto", "raftd", "proxyd", "clientctl", "bench", "deploy", "docs"),
    *("setup.cfg", "pyproject.toml", "README.md", "LICENSE"),
)
DAMAGE: Final = (tarfile.TarError, EOFError, zlib.error, gzip.BadGzipFile)
"""What reading a damaged archive raises."""


class Source(NamedTuple):
    """Equal sources have one `digest`, on any system."""

    archive: bytes
    """In the format tar.gz."""
    digest: str


def files_of(checkout: Path) -> list[Path]:
    tops = [checkout / name for name in SOURCES]
    return sorted(path for top in tops for path in (top, *top.rglob("*")) if _is_source(path, checkout))


def pack(checkout: Path) -> Source:
    """Pack a checkout's source files into a gzipped tar archive. Raises OSError."""
    digest = hashlib.sha256()
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=6) as archive:
        for path in files_of(checkout):
            content = path.read_bytes()
            if b"\0" not in content:  # git's autocrlf may have converted it
                content = content.replace(b"\r\n", b"\n")
            member = tarfile.TarInfo(path.relative_to(checkout).as_posix())
            member.size, member.mode = len(content), 0o755 if content.startswith(b"#!") else 0o644
            archive.addfile(member, io.BytesIO(content))
            digest.update(_hashed(member, content))
    return Source(packed.getvalue(), digest.hexdigest())


def optimization_level(*, is_pure: bool) -> str:
    """Return the C compiler's level for a build, or an empty string if nothing is to be compiled."""
    return "" if is_pure else os.environ.get("MYPYC_OPT_LEVEL") or "2"


def release_name(source: Source, level: str) -> str:
    """Return the name of the release that a source is built into, on any processor: VERSION-DIGEST."""
    settings = texts_in(source.archive, [r"setup\.cfg"])[0]
    version = re.search(r"(?m)^version *[=:] *(\S+)", settings)
    # `deliver` must predict the name that a checkout's own builder will choose. The builder of 0.5.0 hashes
    # the digest twice, so this formula cannot change.
    digest = hashlib.sha256(f"{source.digest} {source.digest} {level}".encode()).hexdigest()
    return f"{version[1] if version else 0}-{digest[:12]}"


def texts_in(archive: bytes, patterns: Iterable[str]) -> list[str]:
    """For each pattern, return the text of the first file whose name matches, or an empty string."""
    texts: dict[str, str | None] = dict.fromkeys(patterns)
    with suppress(*DAMAGE), tarfile.open(fileobj=io.BytesIO(archive), mode="r:*") as members:
        for member in members:
            missing = [pattern for pattern, text in texts.items() if text is None]
            if not missing:
                break
            pattern = next((pattern for pattern in missing if re.fullmatch(pattern, member.name)), None)
            if pattern and member.isfile() and (file := members.extractfile(member)):
                texts[pattern] = file.read().decode(errors="replace")
    return [text or "" for text in texts.values()]


def unpack(packed: bytes, directory: Path) -> None:
    """Extract a packed source into `directory`. Raises OSError, or one of `DAMAGE`."""
    with tarfile.open(fileobj=io.BytesIO(packed), mode="r:gz") as archive:
        archive.extractall(directory, filter="data")


def damage_of(archive: Path) -> str:
    """Return what is wrong with a file in the format gzip; nothing if it is whole. Raises OSError."""
    try:
        with gzip.open(archive) as unpacked:
            return "" if unpacked.seek(0, io.SEEK_END) else "it is empty"
    except DAMAGE as error:
        return str(error)


def _hashed(member: tarfile.TarInfo, content: bytes) -> bytes:
    return f"{member.name}\0{member.size}\0".encode() + content


def _is_source(path: Path, checkout: Path) -> bool:
    """Keys are left out in case somebody keeps the certificates' directory among the sources."""
    is_hidden = any(part.startswith((".", "__pycache__")) for part in path.relative_to(checkout).parts)
    return path.is_file() and not is_hidden and path.suffix not in (".so", ".key", ".pem", ".p12", ".env")
