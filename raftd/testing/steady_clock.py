"""The clock of servers that share one process."""

import time
from collections.abc import Callable

import trio


class SteadyClock(trio.abc.Clock):
    """Real time, except that it stops while Trio's thread waits for a core or for the GIL.

    On a crowded machine, a process may get no CPU for several election timeouts. The nodes in it all stop
    together, and by the real clock each would blame the others for the silence.
    """

    STEP_S = 0.01
    """The most time that the clock advances between two readings, not counting sleep. On an idle machine,
    readings are rarely further apart."""

    def __init__(self, real_time: Callable[[], float] = time.perf_counter) -> None:
        self._real_time = real_time
        self._now_s = self._real_s = real_time()
        self._sleep_s = 0.0
        """How long Trio may have slept since the last reading."""

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        real_s = self._real_time()
        self._now_s += min(real_s - self._real_s, self._sleep_s + self._awake_s())
        self._real_s, self._sleep_s = real_s, 0.0
        return self._now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        sleep_s = deadline - self.current_time()
        self._sleep_s = max(0.0, sleep_s)
        return sleep_s

    def _awake_s(self) -> float:
        """Return the most time that may have counted since the last reading, not including sleep."""
        return self.STEP_S
