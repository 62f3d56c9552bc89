"""A clock for tests that run whole clusters in one process."""

import time
from collections.abc import Callable

import trio


class SteadyClock(trio.abc.Clock):
    """Real time, in which a stop of the whole process counts as `STOP_S` at most.

    On a busy machine a process may get no CPU for more than a second. Real nodes notice that of each other
    and elect a leader. Nodes that share a process stop together, and would lose their leader for no reason.
    """

    STOP_S = 0.02

    def __init__(self, real_time: Callable[[], float] = time.perf_counter) -> None:
        self._real_time = real_time
        self._last_s = real_time()
        self._stopped_s = 0.0
        self._sleep_s = 0.0
        """How long Trio may have slept since the last look at the clock."""

    def start_clock(self) -> None:
        """Nothing is to be started."""

    def current_time(self) -> float:
        now_s = self._real_time()
        self._stopped_s += max(0.0, now_s - self._last_s - self._sleep_s - self.STOP_S)
        self._last_s, self._sleep_s = now_s, 0.0
        return now_s - self._stopped_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        sleep_s = deadline - self.current_time()
        self._sleep_s = max(0.0, sleep_s)
        return sleep_s


def use() -> None:
    """Make it the clock of each `trio.run` that names none."""
    trio._core._run.SystemClock = SteadyClock
