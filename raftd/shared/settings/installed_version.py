"""The installed release, as `--version` names it."""

from importlib import metadata
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec


def installed_version() -> str:
    """The version, followed by "(compiled)" where setup.py has compiled modules."""
    found = find_spec("raftd.shared.http2.frames")
    is_compiled = found is not None and str(found.origin).endswith(tuple(EXTENSION_SUFFIXES))
    return metadata.version("raftd") + (" (compiled)" if is_compiled else "")
