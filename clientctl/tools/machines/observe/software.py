"""The software that `deliver` installs: a checkout, the archive of a release, or its Debian package."""

import hashlib
import io
import json
import re
import tarfile
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

from clientctl.tools.certificates.authority import CertificatesRefused
from clientctl.tools.machines import source
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.system_python.inspection import Facts

SOFTWARE: Final = ".software"
"""In the certificates' directory: the installed software, so that a later machine gets the same release."""
PURE_FILE: Final = ".pure"
"""In that directory, from a delivery with --pure until one with --no-pure."""
BYTES_MAX: Final = 256 * 1024 * 1024
_DEBIAN_PACKAGE: Final = b"!<arch>\ndebian-binary"
_CONTROL_OFFSET: Final = 132
"""In a package, control.tar follows the signature, two headers of 60 bytes, and the format's version."""
_ARCHITECTURES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
_INSTALLER: Final = "deploy/install.sh"
_KINDS: Final = "a checkout of raftd, the archive of a release, or its Debian package"


class Kind(StrEnum):
    """Each value is the name under which such software is kept."""

    CHECKOUT = "source.tar.gz"
    ARCHIVE = "release.tar.gz"
    PACKAGE = "raftd.deb"


class Label(NamedTuple):
    kind: Kind
    version: str = ""
    processor: str = ""
    """Empty for a checkout, which is built for any."""


@dataclass(frozen=True)
class Software:
    """The `content` of a checkout is its `Source.archive`. Equal software has one `digest`."""

    path: Path
    content: bytes
    digest: str

    @cached_property
    def label(self) -> Label:
        return _label_of(self.content)


class Choice(NamedTuple):
    """What to install, and where."""

    source: Path | None = None
    """A checkout, an archive or a package; by default this program's own checkout."""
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
    is_chosen = choice.upgrades or choice.source is not None
    if not is_chosen and all(own["is_installed"] for own in facts.values()):
        return Offer()
    sources = Counter(own["source"] for _, own in sorted(facts.items()) if own["source"].isalnum())
    for digest, _ in [] if is_chosen else sources.most_common(1):
        if kept := next((directory / SOFTWARE / digest).glob("[!.]*"), None):
            return Offer(Software(kept, kept.read_bytes(), digest), "the release of the other machines")
    try:
        software = read_software(choice.source)
    except CertificatesRefused as refused:
        if is_chosen:
            raise
        return Offer(obstacle=str(refused))
    return Offer(software, str(software.path))


def read_software(path: Path | None) -> Software:
    """Read the software at `path`, by default the checkout from which this program was installed. Raises
    CertificatesRefused or OSError."""
    if not (path := path or own_checkout()):
        raise InvalidSetup(f"give --software, with {_KINDS}")
    if (path / _INSTALLER).is_file():
        if sum(file.stat().st_size for file in source.files_of(path)) > BYTES_MAX:
            raise InvalidSetup(f"{path} has more than {BYTES_MAX >> 20} MiB of source; clean it")
        return Software(path, *source.pack(path))
    content = b"" if path.is_dir() or path.stat().st_size > BYTES_MAX else path.read_bytes()
    software = Software(path, content, hashlib.sha256(content).hexdigest())
    if software.label.kind is Kind.CHECKOUT:
        raise InvalidSetup(f"--software {path}: give {_KINDS}")
    if software.label.kind is Kind.ARCHIVE and (damage := source.damage_of(path)):
        raise InvalidSetup(f"--software {path} is damaged ({damage}); copy or build it again")
    return software


def keep(directory: Path, content: bytes) -> None:
    """Keep the `content` of some software in a new certificates' directory. Its digest is computed here, so
    `offer_for` takes it only if it is what most machines run. Raises OSError or `source.DAMAGE`."""
    kind = _label_of(content).kind
    digest = source.digest_of(content) if kind is Kind.CHECKOUT else hashlib.sha256(content).hexdigest()
    (folder := directory / SOFTWARE / digest).mkdir(parents=True)
    (folder / kind).write_bytes(content)


def own_checkout() -> Path | None:
    """Return the checkout from which this program was installed, if there is one."""
    candidates = [Path(__file__).resolve().parents[4]]
    with suppress(metadata.PackageNotFoundError, ValueError, KeyError):
        origin = urlsplit(
            json.loads(metadata.distribution("raftd").read_text("direct_url.json") or "")["url"]
        )
        candidates += [Path(unquote(origin.path))] if origin.scheme == "file" else []
    return next((candidate for candidate in candidates if (candidate / _INSTALLER).is_file()), None)


def _label_of(content: bytes) -> Label:
    """What is neither a package nor a release counts as a checkout."""
    if content.startswith(_DEBIAN_PACKAGE):
        control = _text_in(content[_CONTROL_OFFSET:], r"\./control")
        architecture = _field("Architecture", control)
        return Label(Kind.PACKAGE, _field("Version", control), _ARCHITECTURES.get(architecture, architecture))
    text = _text_in(content, r"\d[^/]*/release|setup\.cfg")
    if release := re.fullmatch(r"(\S+)-\w+ (\w+)\n", text):
        return Label(Kind.ARCHIVE, release[1], release[2])
    return Label(Kind.CHECKOUT, _field("version", text))


def _text_in(archive: bytes, pattern: str) -> str:
    """Return the first file whose name matches; nothing if there is none."""
    with suppress(*source.DAMAGE), tarfile.open(fileobj=io.BytesIO(archive), mode="r|*") as members:
        if file := next((members.extractfile(it) for it in members if re.fullmatch(pattern, it.name)), None):
            return file.read().decode(errors="replace")
    return ""


def _field(name: str, text: str) -> str:
    found = re.search(rf"(?m)^{name} *[=:] *(\S+)", text)
    return found[1] if found else ""
