"""Sizes a lane's window as TCP Vegas does: large enough to keep the cluster busy, but adding little to the
latency that a minimal window has."""

import math
from typing import Final

from raftd.shared.limits import SLOW_INTERVAL_S

PROBE_INTERVAL_S: Final = SLOW_INTERVAL_S
"""How often a *probe* runs: one round with the minimal window, to measure the base latency again."""
FACTOR_MIN: Final = 0.5
FACTOR_MAX: Final = 4.0
"""How far one round may shrink or grow the window."""
SLOW_START_FACTOR: Final = 2.0
"""The least growth while less than half of the allowed delay is used. Over a long link the base latency
dominates, so the ratio of latencies alone would stay close to 1."""
_LATENCY_MIN_S: Final = 1e-6


class Window:
    """One lane's window. Its `size`, the total cost of the requests that may run at once, changes after each
    round, which ends when a window's worth of requests has been answered that all entered after the round
    began."""

    def __init__(self, size_min: int, size_max: int) -> None:
        self.size = self._size_min = size_min
        self.size_max = size_max
        self.was_full = False
        """True if a request has had to wait in this round. Only then may the window grow."""
        self.round_began = -math.inf
        self._round_cost = self._round_count = 0
        self._round_s = 0.0
        self._base_s = 0.0
        """The latency at the minimal window."""
        self._probe_at = -math.inf
        self._size_after_probe = 0
        """During a probe, the size to return to afterwards; otherwise 0."""

    def record(self, cost: int, latency_s: float) -> bool:
        """Record an answered request of this round. Return True if the round is complete."""
        self._round_cost += cost
        self._round_count += 1
        self._round_s += latency_s
        return self._round_cost >= self.size

    def end_round(self, now: float, delay_s: float, *, may_slow_start: bool) -> None:
        """Resize the window, so that it adds about `delay_s` to the base latency."""
        latency_s = self._round_s / self._round_count
        if self._size_after_probe:
            self._end_probe(now, latency_s)
        elif now >= self._probe_at:
            self.size, self._size_after_probe = self._size_min, self.size
        else:
            self._resize(latency_s, delay_s, may_slow_start)
        self.round_began, self._round_cost, self._round_count, self._round_s = now, 0, 0, 0.0

    def shrink(self) -> None:
        """Restart from the minimal window."""
        self.size = self._size_min
        self._size_after_probe = min(self._size_after_probe, self._size_min)

    def _end_probe(self, now: float, latency_s: float) -> None:
        self._base_s, self._probe_at = latency_s, now + PROBE_INTERVAL_S
        self.size, self._size_after_probe = self._size_after_probe, 0

    def _resize(self, latency_s: float, delay_s: float, may_slow_start: bool) -> None:
        self._base_s = min(self._base_s, latency_s)
        factor = (self._base_s + delay_s) / max(latency_s, _LATENCY_MIN_S)
        if may_slow_start and latency_s < self._base_s + delay_s / 2:
            factor = max(factor, SLOW_START_FACTOR)
        factor = max(FACTOR_MIN, min(factor, FACTOR_MAX if self.was_full else 1.0))
        self.size = max(self._size_min, min(math.ceil(self.size * factor), self.size_max))
