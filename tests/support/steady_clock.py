"""A clock for tests that run whole clusters in one process."""

import time
from collections.abc import Callable

import trio


class SteadyClock(trio.abc.Clock):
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
        self._real_time, self._cpu_time = real_time, cpu_time
        self._now_s = self._real_s = real_time()
        self._cpu_s = cpu_time()
        self._sleep_s = 0.0
        """How long Trio may have slept since the last look at the clock."""

    def start_clock(self) -> None:
        """Nothing is to be started."""

    def current_time(self) -> float:
        real_s, cpu_s = self._real_time(), self._cpu_time()
        computed_s = min(cpu_s - self._cpu_s, self.STEP_S)
        self._now_s += min(real_s - self._real_s, self._sleep_s + computed_s)
        self._real_s, self._cpu_s, self._sleep_s = real_s, cpu_s, 0.0
        return self._now_s

    def pause(self, seconds: float) -> None:
        """Jump ahead, as the real clock has when a stopped process continues."""
        self._now_s += seconds

    def deadline_to_sleep_time(self, deadline: float) -> float:
        sleep_s = deadline - self.current_time()
        self._sleep_s = max(0.0, sleep_s)
        return sleep_s


def use() -> None:
    """Make it the clock of each `trio.run` that names none."""
    trio._core._run.SystemClock = SteadyClock
