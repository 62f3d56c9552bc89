"""Lets background threads yield to the event loop.

The GIL has no priorities. A thread that computes takes turns with the event loop, which has to win the GIL
back after each of its system calls, so a request takes several times as long meanwhile.

A flush therefore takes its next step when the event loop sleeps, and may end up to half a second later.
"""

import threading
import time
from typing import Final

WAIT_MAX_S: Final = 0.002
"""The longest single wait. After it, the thread takes one step, and notices if its work has become urgent."""


class LoopPriority:
    """Tracks whether an event loop has work. If no loop reports to this object, `yield_until` never waits."""

    def __init__(self) -> None:
        self._is_busy = False
        self._has_waiting_thread = False
        self._slept = threading.Condition(threading.Lock())

    def loop_woke(self) -> None:
        self._is_busy = True

    def loop_sleeps(self) -> None:
        self._is_busy = False
        if self._has_waiting_thread:
            with self._slept:
                self._has_waiting_thread = False
                self._slept.notify_all()

    def yield_until(self, deadline: float) -> None:
        """Call this on another thread between short steps. If the loop is busy, wait briefly for it to sleep,
        but not beyond the deadline (monotonic clock)."""
        if self._is_busy and (left_s := deadline - time.monotonic()) > 0:
            with self._slept:
                # Set the flag first: either the loop sees it, or this thread sees the loop sleep.
                self._has_waiting_thread = True
                if self._is_busy:
                    self._slept.wait(min(left_s, WAIT_MAX_S))
