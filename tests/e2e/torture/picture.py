"""Draws a run as SVG: a row for each machine with its leaderships and faults, and one for each client."""

from collections.abc import Iterator, Sequence
from html import escape

from tests.e2e.torture.report import Report
from tests.harness.histories.records import Outcome

PIXELS_PER_S, ROW, MARGIN, TICK_S = 12, 18, 130, 10
LABEL_ROWS, WIDTH_MIN = 6, 800
LEADER, FAULT, GREEN, GREY, ORANGE = "#0072b2", "#d55e0070", "#009e73", "#999999", "#e69f00"
COLOURS = {Outcome.ANSWERED: GREEN, Outcome.NO_LEASE: GREEN, Outcome.NOT_DONE: GREY, Outcome.UNKNOWN: ORANGE}
LEGEND = "blue: leads; red: fault; calls are green: answered, grey: not done, orange: outcome unknown"


def draw(report: Report, title: str, machines: Sequence[str]) -> str:
    names = [*machines, *sorted({call.client for call in report.history.calls})]
    rows = {name: row for row, name in enumerate(names, LABEL_ROWS + 1)}
    end, axis = report.now(), LABEL_ROWS + len(rows) + 1
    parts = [
        _text(0, 0, f"{title}: {len(report.problems)} problems. {LEGEND}"),
        *(_text(0, row, name) for name, row in rows.items()),
        *(_text(_x(second), axis, f"|{second} s") for second in range(0, int(end), TICK_S)),
        *dict.fromkeys(_happenings(report, rows, end)),
    ]
    size = f'width="{max(_x(end) + MARGIN, WIDTH_MIN)}" height="{(axis + 1) * ROW}"'
    style = 'style="font: 11px sans-serif; background: white"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>', *parts, "</svg>"])


def _happenings(report: Report, rows: dict[str, int], end: float) -> Iterator[str]:
    for number, span in enumerate(report.faults):
        yield _text(_x(span.begun), 1 + number % LABEL_ROWS, f"|{span.what}")
        yield from (_bar(span.begun, span.ended, rows[name], FAULT) for name in span.machines)
    for span in report.leaders.values():
        yield from (_bar(span.begun, span.ended, rows[name], LEADER, ROW // 3) for name in span.machines)
    for call in report.history.calls:
        yield _bar(call.begun, min(call.ended, end), rows[call.client], COLOURS[call.outcome])


def _x(second: float) -> int:
    return MARGIN + round(second * PIXELS_PER_S)


def _text(x: int, row: int, text: str) -> str:
    return f'<text x="{x}" y="{row * ROW + ROW * 2 // 3}">{escape(text)}</text>'


def _bar(begun: float, ended: float, row: int, colour: str, height: int = ROW - 2) -> str:
    width = _x(ended) - _x(begun) + 1
    return f'<rect x="{_x(begun)}" y="{row * ROW}" width="{width}" height="{height}" fill="{colour}"/>'
