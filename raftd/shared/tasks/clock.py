"""Reads Trio's clock without leaving compiled code. A request reads it a dozen times."""

import threading
from collections.abc import Callable
from typing import Final

import trio

_thread: Final = threading.local()


def current_time() -> float:
    """Like `trio.current_time`."""
    read: Callable[[], float] | None = _thread.__dict__.get("read")
    return trio.current_time() if read is None else read()


def read_by(read: Callable[[], float] | None) -> None:
    """Name the function behind the clock of this thread's Trio run, or None once that has ended."""
    _thread.read = read
