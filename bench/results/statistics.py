"""Percentiles and summaries of exact samples.

Percentiles use the nearest-rank method, so each is an actual sample and never an interpolation.
"""

import math
from collections.abc import Sequence

PERCENTILES = (("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p999", 0.999), ("p9999", 0.9999))
"""Each percentile's name in documents, and its fraction."""


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return a percentile of `ordered`, which must be sorted and non-empty. `share` is in (0, 1]."""
    assert ordered
    assert 0 < share <= 1
    # Round first: 0.9 * 10 is 9.000000000000002, but the rank should be 9.
    rank = math.ceil(round(share * len(ordered), 6))
    return ordered[max(rank, 1) - 1]


def summarize_ns(samples: Sequence[int]) -> dict[str, float | None]:
    """Summarize nanosecond samples as percentiles, mean and maximum in milliseconds; all None without
    samples."""
    if not samples:
        return dict.fromkeys([*(name for name, _ in PERCENTILES), "mean", "max"])
    ordered = sorted(samples)
    summary: dict[str, float | None] = {
        name: milliseconds(percentile(ordered, share)) for name, share in PERCENTILES
    }
    return summary | {"mean": milliseconds(sum(ordered) / len(ordered)), "max": milliseconds(ordered[-1])}


def percentile_curve_ns(samples: Sequence[int]) -> list[tuple[float, float]]:
    """Return (fraction, milliseconds) points, three for each halving of the tail, until the samples run
    out."""
    ordered = sorted(samples)
    curve = []
    rest = 1.0
    while ordered and rest * len(ordered) >= 1:
        share = 1 - rest
        curve.append((share, milliseconds(percentile(ordered, max(share, 1 / len(ordered))))))
        rest /= 2 ** (1 / 3)
    if ordered:
        curve.append((1.0, milliseconds(ordered[-1])))
    return curve


def milliseconds(nanoseconds: float) -> float:
    return round(nanoseconds / 1e6, 6)
