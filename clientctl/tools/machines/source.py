"""The files of a checkout from which a release is built, and their archives. `deploy/release` imports this
before any library is installed."""

import gzip
import hashlib
import io
import tarfile
import zlib
from pathlib import Path
from typing import Final, NamedTuple

SOURCES: Final = (
    *("proto", "raftd", "proxyd", "clientctl", "bench", "deploy", "docs"),
    *("setup.cfg", "setup.py", "pyproject.toml", "README.md", "LICENSE"),
)
"""Only checkouts up to 0.3.0 have a setup.py."""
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
    """Raises OSError."""
    digest, packed = hashlib.sha256(), io.BytesIO()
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


def digest_of(packed: bytes) -> str:
    """Return the digest of a `Source.archive`. Raises EOFError, TarError or zlib.error."""
    digest = hashlib.sha256()
    with tarfile.open(fileobj=io.BytesIO(packed), mode="r:gz") as archive:
        for member in archive:
            if not member.isfile() or not (file := archive.extractfile(member)):
                raise tarfile.TarError(f"{member.name} is no file")
            digest.update(_hashed(member, file.read()))
    return digest.hexdigest()


def unpack(packed: bytes, directory: Path) -> None:
    """Raises OSError, and what `digest_of` does."""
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
