"""A heap of timers that removes cancelled timers long before they would be due."""

import heapq
from collections.abc import Callable, Iterable
from typing import Any, Final

SWEPT_PER_CANCELLATION: Final = 4
"""With this many, cancelled timers take about as much memory as the others, at most."""


class TimerHeap[Timer: tuple[Any, ...]]:
    """Timers are tuples that begin with their time. `is_active` tells whether one is still wanted; a
    cancelled one may still be returned, until it has been swept.

    Rebuilding a heap of a million timers would block the event loop. So each cancellation moves a few timers
    from one heap to a second one, and drops the cancelled among them.
    """

    def __init__(self, is_active: Callable[[Timer], bool], timers: Iterable[Timer] = ()) -> None:
        self._is_active = is_active
        self._swept = list(timers)
        heapq.heapify(self._swept)
        self._unswept: list[Timer] = []

    def __len__(self) -> int:
        return len(self._swept) + len(self._unswept)

    def push(self, timer: Timer) -> None:
        heapq.heappush(self._swept, timer)

    def peek(self) -> Timer:
        """Return the earliest timer. There must be one."""
        return self._earlier_heap()[0]

    def pop(self) -> Timer:
        """Remove and return the earliest timer. There must be one."""
        return heapq.heappop(self._earlier_heap())

    def on_cancelled(self) -> None:
        """Note that a timer is no longer active."""
        if not self._unswept:
            self._unswept, self._swept = self._swept, []
        for _ in range(min(SWEPT_PER_CANCELLATION, len(self._unswept))):
            timer = self._unswept.pop()  # a heap without its last item is still a heap
            if self._is_active(timer):
                self.push(timer)

    def _earlier_heap(self) -> list[Timer]:
        if self._unswept and (not self._swept or self._unswept[0] < self._swept[0]):
            return self._unswept
        return self._swept
