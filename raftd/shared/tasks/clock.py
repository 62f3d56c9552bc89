"""How the servers read Trio's clock.

A request reads it a dozen times, and `trio.current_time` would leave compiled code each time. Use it for
every deadline and timer. `time.monotonic` is for threads, which have no Trio clock, and for measuring
real durations, such as latencies and rates.
"""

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
    """Register the clock function of this thread's Trio run. Pass None when the run ends."""
    _thread.read = read
