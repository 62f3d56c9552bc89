"""Calls `raftd_release` in the virtual environments that do not read the release's site-packages.

Python imports only the first module of this name, so this one passes on to the next.
"""

import os
import sys
from importlib.machinery import PathFinder
from itertools import dropwhile
lazy from importlib.util import module_from_spec

import raftd_release  # type: ignore[import-not-found]  # it is beside this file in the release


def _import_the_next() -> None:
    here = os.path.dirname(os.path.realpath(__file__))
    later = list(dropwhile(lambda folder: os.path.realpath(folder) != here, sys.path))[1:]
    if (found := PathFinder.find_spec(__name__, later)) and found.loader:
        module = sys.modules[__name__] = module_from_spec(found)
        found.loader.exec_module(module)


raftd_release.keep()
_import_the_next()
