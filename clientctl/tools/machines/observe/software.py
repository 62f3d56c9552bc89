"""The software that `deliver` installs: the source of a checkout, or a Debian package."""

import hashlib
import io
import json
import re
import tarfile
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

from clientctl.tools.certificates.authority import CertificatesRefused
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.system_python.inspection import Facts

SOURCES: Final = (
    *("proto", "raftd", "proxyd", "clientctl", "bench", "deploy", "docs"),
    *("setup.cfg", "setup.py", "pyproject.toml", "README.md", "LICENSE"),
)
"""What `install.sh` takes from a checkout."""
SOFTWARE: Final = ".software"
"""In the certificates' directory: the installed software, so that a later machine gets the same release."""
ARCHIVE: Final = "source.tar.gz"
"""The name under which a checkout is kept there."""
PURE_FILE: Final = ".pure"
"""In that directory, from a delivery with --pure until one with --no-pure."""
BYTES_MAX: Final = 256 * 1024 * 1024
_DEBIAN_PACKAGE: Final = b"!<arch>\ndebian-binary"
_CONTROL_OFFSET: Final = 132
"""In a package, control.tar follows the signature, two headers of 60 bytes, and the format's version."""
_INSTALLER: Final = "deploy/install.sh"


@dataclass(frozen=True)
class Software:
    """`content` is a package, or a compressed tar archive of a checkout. Equal software has one `digest`."""

    path: Path
    is_package: bool
    content: bytes
    digest: str

    @cached_property
    def version(self) -> str:
        """Empty if Python cannot unpack it, as before 3.14 with a package that uses zstd."""
        archive, file = self.content, "setup.cfg"
        if self.is_package:
            archive, file = archive[_CONTROL_OFFSET:], "./control"
        with suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(archive), mode="r|*") as members:
            text = next((members.extractfile(it) for it in members if it.name == file), None)
            if text and (found := re.search(rb"(?im)^version *[=:] *(\S+)", text.read())):
                return found[1].decode(errors="replace")
        return ""


class Choice(NamedTuple):
    """What to install, and where."""

    source: Path | None = None
    """A checkout or a package; by default this program's own checkout."""
    upgrades: bool = False
    """Whether it replaces other software on the machines."""
    is_pure: bool | None = None
    """Whether to do without compiling; None for the same as last time."""


class Offer(NamedTuple):
    """The software for the machines that need any."""

    software: Software | None = None
    title: str = ""
    obstacle: str = ""
    """Why there is none, although it is needed."""


def offer_for(choice: Choice, facts: Mapping[str, Facts], directory: Path) -> Offer:
    """Unless the operator has chosen, take the release that most machines have, if the directory has kept
    it. Raises CertificatesRefused or OSError for software that was asked for."""
    if not choice.upgrades and all(own["is_installed"] for own in facts.values()):
        return Offer()
    is_chosen = choice.upgrades or choice.source is not None
    sources = Counter(own["source"] for _, own in sorted(facts.items()) if own["source"].isalnum())
    for digest, _ in [] if is_chosen else sources.most_common(1):
        if kept := next((directory / SOFTWARE / digest).glob("[!.]*"), None):
            return Offer(read_kept(kept, digest), "the release of the other machines")
    try:
        software = read_software(choice.source)
    except CertificatesRefused as refused:
        if is_chosen:
            raise
        return Offer(obstacle=str(refused))
    return Offer(software, str(software.path))


def read_software(path: Path | None) -> Software:
    """Read the checkout or package at `path`, by default the checkout from which this program was installed.
    Raises CertificatesRefused or OSError."""
    path = path or _own_checkout()
    if (path / _INSTALLER).is_file():
        return _packed(path)
    if not path.is_dir() and path.stat().st_size <= BYTES_MAX:
        content = path.read_bytes()
        if content.startswith(_DEBIAN_PACKAGE):
            return Software(path, True, content, hashlib.sha256(content).hexdigest())
    raise InvalidSetup(f"--software {path}: give a checkout of raftd, or its Debian package")


def read_kept(path: Path, digest: str) -> Software:
    """Read a file with the `content` of the software that has this digest. Raises OSError."""
    content = path.read_bytes()
    return Software(path, content.startswith(_DEBIAN_PACKAGE), content, digest)


def keep(directory: Path, content: bytes) -> None:
    """Keep the `content` of some software in a new certificates' directory. Its digest is computed here, so
    `offer_for` takes it only if it is what most machines run. Raises OSError, EOFError or TarError."""
    name, digest = "raftd.deb", hashlib.sha256(content)
    if not content.startswith(_DEBIAN_PACKAGE):
        name, digest = ARCHIVE, hashlib.sha256()
        with tarfile.open(fileobj=io.BytesIO(content), mode="r:gz") as archive:
            for member in archive:
                if not member.isfile() or not (file := archive.extractfile(member)):
                    raise tarfile.TarError(f"{member.name} is no file")
                digest.update(_hashed(member, file.read()))
    (folder := directory / SOFTWARE / digest.hexdigest()).mkdir(parents=True)
    (folder / name).write_bytes(content)


def _hashed(member: tarfile.TarInfo, content: bytes) -> bytes:
    return f"{member.name}\0{member.size}\0".encode() + content


def _own_checkout() -> Path:
    candidates = [Path(__file__).resolve().parents[4]]
    with suppress(metadata.PackageNotFoundError, ValueError, KeyError):
        origin = urlsplit(
            json.loads(metadata.distribution("raftd").read_text("direct_url.json") or "")["url"]
        )
        candidates += [Path(unquote(origin.path))] if origin.scheme == "file" else []
    for candidate in candidates:
        if (candidate / _INSTALLER).is_file():
            return candidate
    raise InvalidSetup("give --software, with a checkout of raftd or its Debian package")


def _packed(checkout: Path) -> Software:
    tops = [checkout / name for name in SOURCES]
    files = sorted(path for top in tops for path in (top, *top.rglob("*")) if _is_source(path, checkout))
    if sum(path.stat().st_size for path in files) > BYTES_MAX:
        raise InvalidSetup(f"{checkout} has more than {BYTES_MAX >> 20} MiB of source; clean it")
    digest, packed = hashlib.sha256(), io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=6) as archive:
        for path in files:
            content = path.read_bytes()
            if b"\0" not in content:  # git's autocrlf may have converted it
                content = content.replace(b"\r\n", b"\n")
            member = tarfile.TarInfo(path.relative_to(checkout).as_posix())
            member.size, member.mode = len(content), 0o755 if content.startswith(b"#!") else 0o644
            archive.addfile(member, io.BytesIO(content))
            digest.update(_hashed(member, content))
    return Software(checkout, False, packed.getvalue(), digest.hexdigest())


def _is_source(path: Path, checkout: Path) -> bool:
    """Keys are left out in case somebody keeps the certificates' directory among the sources."""
    is_hidden = any(part.startswith((".", "__pycache__")) for part in path.relative_to(checkout).parts)
    return path.is_file() and not is_hidden and path.suffix not in (".so", ".key", ".pem", ".p12", ".env")
