"""Keeps a running program on the release with which it started. A release's Python calls this at startup.

Python does not resolve links to directories, so a program started as /opt/raftd/venv/bin/python would
otherwise take its later imports from whichever release that link points to by then.
"""

import os
import sys


def keep() -> None:
    """`sys.executable` and `sys._base_executable` keep the link. Virtual environments are made from them, and
    must follow upgrades, because old releases are deleted."""
    link, release = sys.base_prefix, os.path.realpath(sys.base_prefix)

    def resolved(path: str) -> str:
        return release + path.removeprefix(link) if f"{path}/".startswith(f"{link}/") else path

    sys.path[:] = map(resolved, sys.path)
    for module in list(sys.modules.values()):
        if isinstance(folders := getattr(module, "__path__", None), list):
            folders[:] = map(resolved, folders)
    for name in ("prefix", "exec_prefix", "base_prefix", "base_exec_prefix"):
        setattr(sys, name, resolved(getattr(sys, name)))


def own_executable() -> str:
    """Return the Python for the children of `multiprocessing`, which inherit this program's `sys.path`."""
    if sys.prefix != sys.base_prefix:  # only its own executable finds a virtual environment
        return sys.executable
    return os.path.join(sys.prefix, "bin", "python")
