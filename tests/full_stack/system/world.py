"""Simulated time, and the order of all events."""

import heapq
import itertools
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.full_stack.system.process import Process


class World:
    """Calls functions at their times, one after the other. No time passes within one."""

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.running: Process
        """The process whose code runs, or ran last."""
        self.kept: list[object] = []
        """All processes and threads: Python would run the `finally` of a killed one that it collects."""
        self._seed = seed
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()

    def random(self, purpose: str) -> Random:
        """Return an independent random stream for one purpose, so that removing a step from a script changes
        its history only slightly."""
        return Random(f"{self._seed} {purpose}")

    def after(self, seconds: float, happen: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), happen))

    def run(self, seconds: float) -> None:
        """Advance the simulation by this much time."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, happen = heapq.heappop(self._events)
            happen()
        self.now = end
