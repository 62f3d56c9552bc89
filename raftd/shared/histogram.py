"""A lock-free histogram of durations: cheap to update, and read on demand.

prometheus_client's histogram takes locks, which would cost more than the operations it measures. One thread
writes; others may read at any time, and may miss the newest observations.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

DISK_BOUNDS_S: Final = tuple(0.001 * 2**power for power in range(14))
"""etcd's buckets for disk durations: 1 ms to 8 s."""
CALL_BOUNDS_S: Final = tuple(round(digit * 10.0**power, 4) for power in range(-4, 1) for digit in (1, 2, 5))
"""Buckets for call durations: 0.1 ms to 5 s."""
ROUND_TRIP_BOUNDS_S: Final = tuple(0.0001 * 2**power for power in range(16))
"""etcd's buckets for round trips: 0.1 ms to 3 s."""


class Histogram:
    """Counts durations in buckets with the ascending, inclusive upper bounds `bounds_s`. `sum_s` is the sum
    of all durations, and `last_s` is the latest duration."""

    def __init__(self, bounds_s: Sequence[float] = DISK_BOUNDS_S) -> None:
        self.bounds_s = tuple(bounds_s)
        self.sum_s = self.last_s = 0.0
        self._counts = [0] * (len(bounds_s) + 1)

    def observe(self, duration_s: float, count: int = 1) -> None:
        """Record `count` events that each took this long."""
        self._counts[bisect_left(self.bounds_s, duration_s)] += count
        self.sum_s += duration_s * count
        self.last_s = duration_s

    def cumulative(self) -> Iterator[tuple[str, int]]:
        """Yield (upper bound, cumulative count) for each bucket, ending with "+Inf", as Prometheus
        expects."""
        total = 0
        for bound, count in zip((*map(str, self.bounds_s), "+Inf"), list(self._counts), strict=True):
            total += count
            yield bound, total
