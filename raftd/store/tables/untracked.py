"""Hides the large containers of unflushed rows from the garbage collector.

Rows are plain values, which cannot be part of a cycle. Yet a collection visits every element of a list or a
dictionary, while all threads wait.
"""

import ctypes
import gc
from typing import Any, Final

_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def untracked[C: dict[bytes, Any] | list[Any]](container: C) -> C:
    """Hide the container from the garbage collector, and return it. The container must never hold a reference
    to itself, however indirect. It is freed as usual when its last reference goes. Python may track a
    dictionary again when rows are added to it."""
    if gc.is_tracked(container):  # much cheaper than the call
        _untrack(container)
    return container
