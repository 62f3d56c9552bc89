"""The installed version, as `--version` prints it."""

import zlib
from functools import cache
from importlib import metadata
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec
from pathlib import Path
lazy import platform
lazy import ssl

# Resolve the path at import time, because an upgrade may point the link /opt/raftd/venv to another release
# while this process is running.
_PACKAGES = Path(__file__).resolve().parents[3]


def is_compiled() -> bool:
    found = find_spec("raftd.shared.http2.frames")
    return found is not None and str(found.origin).endswith(tuple(EXTENSION_SUFFIXES))


def installed_version() -> str:
    """Return the version, followed by "(compiled)" for a compiled build."""
    return metadata.version("raftd") + (" (compiled)" if is_compiled() else "")


def installed_runtime() -> str:
    """Return the versions of Python and OpenSSL, both of which are bundled with a release."""
    return f"Python {platform.python_version()}, {' '.join(ssl.OPENSSL_VERSION.split()[:2])}"


@cache
def installed_release() -> str:
    """Return the version and a checksum of the servers' sources, which tells builds of one version apart.
    Blocks."""
    checksum = 0
    for package in ("raftd", "proxyd"):
        for file in sorted((_PACKAGES / package).rglob("*.py")):
            checksum = zlib.crc32(file.read_bytes(), checksum)
    return f"{metadata.version('raftd')}+{checksum:08x}"


def version_in(release: str) -> str:
    """Return the version in a result of `installed_release`."""
    return release.partition("+")[0]
