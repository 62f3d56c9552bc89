"""A clock for tests that run whole clusters in one process."""

import time
from collections.abc import Callable

import trio

from raftd.testing import steady_clock


class SteadyClock(steady_clock.SteadyClock):
    """A clock that runs while Trio sleeps or computes, but not while it waits for a core.

    On a busy machine a process may get no CPU for more than a second. Servers and clients that share the
    process stop together, and would blame each other for the silence. For the same reason, one step on a slow
    processor counts as `STEP_S` at most; `tests.support.large_requests` measures long steps instead.
    """

    STEP_S = 0.02

    def __init__(
        self,
        real_time: Callable[[], float] = time.perf_counter,
        cpu_time: Callable[[], float] = time.thread_time,
    ) -> None:
        super().__init__(real_time)
        self._cpu_time, self._cpu_s = cpu_time, cpu_time()

    def _awake_s(self) -> float:
        before_s, self._cpu_s = self._cpu_s, self._cpu_time()
        return min(self._cpu_s - before_s, self.STEP_S)

    def pause(self, seconds: float) -> None:
        """Jump ahead, as the real clock has when a stopped process continues."""
        self._now_s += seconds


def use() -> None:
    """Make it the clock of each `trio.run` that names none."""
    trio._core._run.SystemClock = SteadyClock
