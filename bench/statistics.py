"""Percentiles and summaries of exact samples.

Percentiles use the nearest-rank method, so each is an actual sample and never an interpolation.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence

from bench.model.common import Latencies, Percentile

PERCENTILES: tuple[tuple[Percentile, float], ...] = (
    ("p50", 0.5),
    ("p90", 0.9),
    ("p99", 0.99),
    ("p999", 0.999),
    ("p9999", 0.9999),
)
"""Each percentile's name in documents, and its fraction."""


class Distribution:
    """Nanosecond samples in ascending order. `backlogs` are ascending ranges of further samples: the waiting
    times of operations that were due, but never sent. They are not expanded, because an overloaded run can
    leave more operations unsent than would fit into memory as samples."""

    def __init__(self, samples: Iterable[int], backlogs: Iterable[range] = ()) -> None:
        self._samples = sorted(samples)
        self._backlogs = [backlog for backlog in backlogs if backlog]

    def __len__(self) -> int:
        return len(self._samples) + sum(map(len, self._backlogs))

    def __getitem__(self, rank: int) -> int:
        if not self._backlogs:
            return self._samples[rank]
        parts: list[Sequence[int]] = [part for part in (self._samples, *self._backlogs) if part]
        values = range(min(part[0] for part in parts), max(part[-1] for part in parts) + 1)
        # Bisect for the smallest value that has `rank + 1` samples at or below it.
        return values[
            bisect_left(values, rank + 1, key=lambda ns: sum(bisect_right(part, ns) for part in parts))
        ]

    @property
    def mean(self) -> float:
        backlogs = sum((backlog[0] + backlog[-1]) * len(backlog) / 2 for backlog in self._backlogs)
        return (sum(self._samples) + backlogs) / len(self)


def percentile(ordered: Sequence[float] | Distribution, share: float) -> float:
    """Return a percentile of `ordered`, which must be sorted and non-empty. `share` is in (0, 1]."""
    assert ordered
    assert 0 < share <= 1
    # Round first: 0.9 * 10 is 9.000000000000002, but the rank should be 9.
    rank = math.ceil(round(share * len(ordered), 6))
    return ordered[max(rank, 1) - 1]


def summarize_ns(samples: Sequence[int] | Distribution) -> Latencies:
    """Summarize nanosecond samples as percentiles, mean and maximum in milliseconds; all None without
    samples."""
    if not samples:
        return dict.fromkeys([*(name for name, _ in PERCENTILES), "mean", "max"])
    ordered = _ordered(samples)
    summary: Latencies = {name: milliseconds(percentile(ordered, share)) for name, share in PERCENTILES}
    return summary | {"mean": milliseconds(ordered.mean), "max": milliseconds(percentile(ordered, 1))}


def percentile_curve_ns(samples: Sequence[int] | Distribution) -> list[tuple[float, float]]:
    """Return (fraction, milliseconds) points, three for each halving of the tail, until the samples run
    out."""
    ordered = _ordered(samples)
    curve = []
    tail_share = 1.0
    while ordered and tail_share * len(ordered) >= 1:
        share = 1 - tail_share
        curve.append((share, milliseconds(percentile(ordered, max(share, 1 / len(ordered))))))
        tail_share /= 2 ** (1 / 3)
    if ordered:
        curve.append((1.0, milliseconds(percentile(ordered, 1))))
    return curve


def _ordered(samples: Sequence[int] | Distribution) -> Distribution:
    return samples if isinstance(samples, Distribution) else Distribution(samples)


def milliseconds(nanoseconds: float) -> float:
    return round(nanoseconds / 1e6, 6)
