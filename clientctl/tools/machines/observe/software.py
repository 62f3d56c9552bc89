"""Reads the software that an operator gives `deliver`: a checkout, a release's archive, or its package."""

import json
import re
from contextlib import suppress
from enum import StrEnum
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

from clientctl.tools.machines import source
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.observe.versions import OLDEST_VERSION
from clientctl.tools.machines.system_python import releases
from clientctl.tools.machines.system_python.releases import LOG_ENTRY_MODULE, Release

PURE_FILE: Final = ".pure"
"""Exists in the certificates' directory from a delivery with --pure until one with --no-pure."""
BYTES_MAX: Final = 256 * 1024 * 1024
_CONTROL_HEADER_AT: Final = 72
"""The offset of the header of control.tar in a Debian package. It follows the signature and the member
`debian-binary`."""
_HEADER_BYTES: Final = 60
_SIZE_FIELD: Final = slice(48, 58)
_INSTALLER: Final = "deploy/install.sh"
_KINDS: Final = "a checkout of raftd, the archive of a release, or its Debian package"


class Kind(StrEnum):
    """Each value is the name under which such a file is sent to a machine."""

    CHECKOUT = releases.SOURCE
    ARCHIVE = "release.tar.gz"
    PACKAGE = releases.PACKAGE


class Software(NamedTuple):
    path: Path
    kind: Kind
    content: bytes
    """For a checkout, its `Source.archive`."""
    release: Release
    """The release that it contains, or is built into."""
    processor: str = ""
    """Empty for a checkout, which can be built for any."""


def read_software(path: Path | None, *, is_pure: bool = False, processor: str = "") -> Software:
    """Read the software at `path`, by default the checkout from which this program was installed. A checkout
    is described by its pins for `processor`, or else for x86-64. Raises CertificatesRefused or OSError."""
    if not (path := path or own_checkout()):
        raise InvalidSetup(f"give --software, with {_KINDS}")
    if (path / _INSTALLER).is_file():
        return _read_checkout(path, processor or "x86_64", is_pure=is_pure)
    # Empty content makes the check of the label below refuse the path.
    content = b"" if path.is_dir() or path.stat().st_size > BYTES_MAX else path.read_bytes()
    if content.startswith(releases.PACKAGE_SIGNATURE):
        kind = Kind.PACKAGE
        files = _files_of_package(content)
        top_pattern = r"\./usr/lib/raftd"
    else:
        kind = Kind.ARCHIVE
        files = content
        top_pattern = r"\d[^/]*"
    patterns = ("release", "copyright", rf"lib/[^/]+/site-packages/{LOG_ENTRY_MODULE}")
    label, notices, module = source.texts_in(files, (f"{top_pattern}/{pattern}" for pattern in patterns))
    if not (label_match := re.fullmatch(r"(\S+-\w+) (\w+)\n", label)):
        raise InvalidSetup(f"--software {path}: give {_KINDS}, of version {OLDEST_VERSION} or later")
    if kind is Kind.ARCHIVE and (damage := source.damage_of(path)):
        raise InvalidSetup(f"--software {path} is damaged ({damage}); copy or build it again")
    return Software(path, kind, content, releases.describe(label_match[1], notices, module), label_match[2])


def own_checkout() -> Path | None:
    """Return the checkout from which this program was installed, if there is one."""
    candidates = [Path(__file__).resolve().parents[4]]
    with suppress(metadata.PackageNotFoundError, ValueError, KeyError):
        origin = urlsplit(
            json.loads(metadata.distribution("raftd").read_text("direct_url.json") or "")["url"]
        )
        candidates += [Path(unquote(origin.path))] if origin.scheme == "file" else []
    return next((candidate for candidate in candidates if (candidate / _INSTALLER).is_file()), None)


def _read_checkout(path: Path, processor: str, *, is_pure: bool) -> Software:
    if sum(file.stat().st_size for file in source.files_of(path)) > BYTES_MAX:
        raise InvalidSetup(
            f"{path} has more than {BYTES_MAX >> 20} MiB of source; remove unneeded files from it"
        )
    packed = source.pack(path)
    name = source.release_name(packed, source.optimization_level(is_pure=is_pure))
    pins, module = source.texts_in(
        packed.archive, [f"deploy/release/python-{processor}.txt", LOG_ENTRY_MODULE]
    )
    return Software(path, Kind.CHECKOUT, packed.archive, releases.describe(name, pins, module))


def _files_of_package(package: bytes) -> bytes:
    """Return a package's data.tar, which follows its control.tar in the format of `ar`."""
    size = package[_CONTROL_HEADER_AT:][_SIZE_FIELD].strip()
    control_bytes = int(size) if size.isdigit() else len(package)
    # `ar` pads each member to an even length.
    return package[_CONTROL_HEADER_AT + 2 * _HEADER_BYTES + control_bytes + control_bytes % 2 :]
