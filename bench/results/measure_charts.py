"""The report's charts as inline SVG, so that no installation needs a plotting library.

Positions are percentages of the drawing area, so a chart fits any width while its text keeps its size.
"""

import math
from collections.abc import Iterator, Sequence
from html import escape
from itertools import pairwise
from typing import Final, NamedTuple

from bench.model.failover import TrialFigures
from bench.model.measure import Step
from bench.tables import number

_INTERVALS_MAX: Final = 5
"""More labels on an axis would collide on a phone."""
_LABEL_WIDTH, _LABEL_HEIGHT = 6, 7
_MARGIN_MS: Final = 100.0
"""A time line shows at least this much before and after the outage."""


class _Axis(NamedTuple):
    low: float
    high: float
    ticks: Sequence[float]
    is_logarithmic: bool = False

    def percent(self, value: float) -> float:
        if self.is_logarithmic:
            return 100 * math.log(value / self.low) / math.log(self.high / self.low)
        return 100 * (value - self.low) / (self.high - self.low)


def latency_by_throughput(steps: Sequence[Step], bound_ms: float | None, long_run: Step | None) -> str:
    """Draw the median and the p99 latency of each step at its rate, and mark the bound on the p99 and the
    long run. Empty if no step has an answer."""
    measured = [
        (step, p50, p99)
        for step in steps
        if step["ops_per_s"] and (p50 := step["latency_ms"]["p50"]) and (p99 := step["latency_ms"]["p99"])
    ]
    if not measured:
        return ""
    steps, medians, tails = zip(*measured, strict=True)
    throughput = long_run["ops_per_s"] if long_run else 0.0
    long_ms = [ms for name in ("p50", "p99") if long_run and (ms := long_run["latency_ms"][name])]
    rate_axis = _linear_axis(0, 1.08 * max(throughput, *(step["ops_per_s"] for step in steps)))
    shown_ms = [*medians, *tails, *long_ms, *filter(None, [bound_ms])]
    latency_axis = _logarithmic_axis(min(shown_ms) / 2, max(shown_ms) * 2.5)
    xs = [rate_axis.percent(step["ops_per_s"]) for step in steps]
    operation = steps[0]["operation"]
    shapes = list(_bottom_axis(rate_axis, f"{operation}s per second"))
    for tick in latency_axis.ticks:
        y = 100 - latency_axis.percent(tick)
        shapes += [_line(0, y, 100, y, "grid"), _text(0, y, f"{number(tick)} ms", "end", dx=-6, dy=4)]
    tail_points, median_points = (
        [(x, 100 - latency_axis.percent(ms)) for x, ms in zip(xs, values, strict=True)]
        for values in (tails, medians)
    )
    shapes += [
        *_curve(tail_points, "tail"),
        *_curve(median_points, "median"),
        *_client_counts(steps, median_points),
    ]
    if bound_ms:
        y = 100 - latency_axis.percent(bound_ms)
        label = _text(0, y, f"p99 bound: {bound_ms:g} ms", "label bound", dx=4, dy=-5)
        shapes += [_line(0, y, 100, y, "bound"), label]
    if throughput:
        x = rate_axis.percent(throughput)
        shapes += _marker(x, 0, f"throughput: {number(throughput)}")
        shapes += [_dot(x, 100 - latency_axis.percent(ms), "long") for ms in long_ms]
    return _figure(f"curves {operation}", f"Latency of {operation}s", shapes)


def _curve(points: Sequence[tuple[float, float]], style: str) -> Iterator[str]:
    yield from (_line(*start, *end, style) for start, end in pairwise(points))
    yield from (_dot(x, y, style) for x, y in points)


def _client_counts(steps: Sequence[Step], points: Sequence[tuple[float, float]]) -> Iterator[str]:
    """Label the points, except where that would cover another label."""
    label_positions: list[tuple[float, float]] = []
    for step, (x, y) in zip(steps, points, strict=True):
        if all(abs(x - left) > _LABEL_WIDTH or abs(y - top) > _LABEL_HEIGHT for left, top in label_positions):
            label_positions.append((x, y))
            yield _text(x, y, f"{step['clients']:,}", "label", dx=4, dy=16)


def time_line(trial: TrialFigures, caption: str, *, is_fault_timed: bool) -> str:
    """Draw the acknowledged writes around an outage, the fault, and the election. Unless the moment of the
    fault is known, the times count from the last write before it."""
    writes, elected_ms, outage_ms = trial["acknowledged_at_ms"], trial["elected_ms"], trial["unavailable_ms"]
    gaps = (gap for gap in pairwise(writes) if gap[1] >= 0)
    # The outage is the gap between two writes whose length is closest to the measured one.
    began_ms, ended_ms = min(gaps, key=lambda gap: abs(gap[1] - gap[0] - (outage_ms or 0.0)), default=(0, 0))
    end_ms = max(ended_ms, elected_ms or 0.0)
    margin_ms = max(_MARGIN_MS, end_ms / 2)
    # Beyond the recorded writes, the empty space would look like another outage.
    axis = _linear_axis(max(-margin_ms, writes[0]), max(end_ms, min(end_ms + margin_ms, writes[-1])) + 1)
    begin = max(0.0, axis.percent(began_ms))
    end = axis.percent(ended_ms)
    shapes = [f'<rect x="{begin:.2f}%" y="50%" width="{end - begin:.2f}%" height="50%"/>']
    strokes = {round(axis.percent(ms), 1) for ms in writes if axis.low <= ms <= axis.high}
    shapes += [_line(x, 50, x, 100, "write") for x in sorted(strokes)]
    shapes += _marker(axis.percent(0), 0, f"fault: {trial['leader']}")
    if elected_ms is not None:
        shapes += _marker(axis.percent(elected_ms), 24, f"election: {number(elected_ms)} ms")
    shapes += _bottom_axis(axis, f"ms since the {'' if is_fault_timed else 'last write before the '}fault")
    return _figure("timeline put", caption, shapes)


def _marker(x: float, y: float, label: str) -> list[str]:
    """Draw a vertical line with a label, which is on its left if the right edge is near."""
    style, dx = ("label end", -5) if x > 60 else ("label", 5)
    return [_line(x, y, x, 100, "marker"), _text(x, y, label, style, dx=dx, dy=11)]


def _linear_axis(low: float, high: float) -> _Axis:
    step_min = (high - low) / _INTERVALS_MAX
    power = 10.0 ** math.floor(math.log10(step_min))
    step = next(power * factor for factor in (1, 2, 5, 10) if power * factor >= step_min)
    return _Axis(low, high, [step * n for n in range(math.ceil(low / step), math.floor(high / step) + 1)])


def _logarithmic_axis(low: float, high: float) -> _Axis:
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    ticks = [factor * 10.0**power for power in powers for factor in (1, 3)]
    return _Axis(low, high, [tick for tick in ticks if low <= tick <= high], is_logarithmic=True)


def _bottom_axis(axis: _Axis, title: str) -> Iterator[str]:
    yield _line(0, 100, 100, 100, "axis")
    for tick in axis.ticks:
        x = axis.percent(tick)
        yield _line(x, 100, x, 102, "axis") + _text(x, 100, number(tick), "middle", dy=19)
    yield _text(50, 100, title, "middle", dy=38)


def _line(x1: float, y1: float, x2: float, y2: float, style: str) -> str:
    return f'<line x1="{x1:.2f}%" y1="{y1:.2f}%" x2="{x2:.2f}%" y2="{y2:.2f}%" class="{style}"/>'


def _dot(x: float, y: float, style: str) -> str:
    return f'<circle cx="{x:.2f}%" cy="{y:.2f}%" r="3.5" class="{style}"/>'


def _text(x: float, y: float, text: str, style: str, *, dx: int = 0, dy: int = 0) -> str:
    return f'<text x="{x:.2f}%" y="{y:.2f}%" dx="{dx}" dy="{dy}" class="{style}">{escape(text)}</text>'


def _figure(style: str, caption: str, shapes: Sequence[str]) -> str:
    return (
        f'<figure class="{escape(style)}"><figcaption>{escape(caption)}</figcaption>'
        f'<div><svg role="img" aria-label="{escape(caption)}">{"".join(shapes)}</svg></div></figure>'
    )
