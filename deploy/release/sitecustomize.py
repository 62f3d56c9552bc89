"""Keeps a running program on the release with which it started. A release's Python imports this at startup.

Python does not resolve links to directories, so a program started as /opt/raftd/venv/bin/python would
otherwise take its later imports from whichever release that link points to by then.
"""

import os
import sys


def _resolve_the_link() -> None:
    link, release = sys.base_prefix, os.path.realpath(sys.base_prefix)

    def resolved(path: str) -> str:
        return release + path.removeprefix(link) if f"{path}/".startswith(f"{link}/") else path

    sys.path[:] = map(resolved, sys.path)
    for module in list(sys.modules.values()):
        if isinstance(folders := getattr(module, "__path__", None), list):
            folders[:] = map(resolved, folders)
    # `sys._base_executable` keeps the link, so that a virtual environment follows upgrades.
    for name in ("executable", "prefix", "exec_prefix", "base_prefix", "base_exec_prefix"):
        setattr(sys, name, resolved(getattr(sys, name)))


_resolve_the_link()
