"""The installed version, as `--version` prints it."""

from importlib import metadata
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec


def installed_version() -> str:
    """Return the version, followed by "(compiled)" for a compiled build."""
    found = find_spec("raftd.shared.http2.frames")
    is_compiled = found is not None and str(found.origin).endswith(tuple(EXTENSION_SUFFIXES))
    return metadata.version("raftd") + (" (compiled)" if is_compiled else "")
