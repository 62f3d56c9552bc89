"""Formats figures as text: aligned columns for a terminal, or Markdown. No I/O."""

import textwrap
from collections.abc import Callable, Iterable, Sequence
from typing import Final

TERMINAL_COLUMNS: Final = 120
_HEADING_COLUMNS: Final = 14
"""A heading is not wrapped to less than this."""
UNMEASURED: Final = "–"

Row = Sequence[str]

Draw = Callable[[Row, Sequence[Row]], str]
"""Renders a header and rows as a table: `aligned` or `markdown`."""


def aligned(header: Row, rows: Sequence[Row]) -> str:
    """Render aligned columns: the first left-aligned, the others right-aligned.

    A table that is too wide for the terminal gets wrapped headings. If that is not enough, its remaining
    columns follow in another table.
    """
    whole = _aligned_lines([[heading] for heading in header], rows)
    if _fits(whole):
        return whole
    headings = [
        textwrap.wrap(heading, max([_HEADING_COLUMNS, *(len(row[column]) for row in rows)]))
        for column, heading in enumerate(header)
    ]
    shown_columns = len(header)
    while (
        not _fits(part := _aligned_lines(headings[:shown_columns], [row[:shown_columns] for row in rows]))
        and shown_columns > 2
    ):
        shown_columns -= 1
    if shown_columns == len(header):
        return part
    rest = aligned([header[0], *header[shown_columns:]], [[row[0], *row[shown_columns:]] for row in rows])
    return f"{part}\n\n{rest}"


def _aligned_lines(headings: Sequence[Sequence[str]], rows: Sequence[Row]) -> str:
    """Render a table whose headings are given as lines."""
    height = max(map(len, headings))
    top = list(zip(*([""] * (height - len(lines)) + list(lines) for lines in headings), strict=True))
    widths = [max(len(row[column]) for row in (*top, *rows)) for column in range(len(headings))]
    return "\n".join(_line(row, widths) for row in (*top, ["-" * width for width in widths], *rows))


def _fits(text: str) -> bool:
    return max(map(len, text.splitlines())) <= TERMINAL_COLUMNS


def wrapped(lines: Iterable[str]) -> str:
    """Join lines of prose for the terminal. One that is too long continues, indented, on the next."""
    wrapper = textwrap.TextWrapper(TERMINAL_COLUMNS, break_on_hyphens=False)
    parts = []
    for line in lines:
        wrapper.subsequent_indent = " " * (len(line) - len(line.lstrip()) + 2)
        parts.append(wrapper.fill(line))
    return "\n".join(parts)


def measured_part(header: Row, rows: Sequence[Row]) -> tuple[Row, list[Row]]:
    """Return the table without the rows and columns that hold only dashes. The first column has labels."""
    rows = [row for row in rows if any(cell != UNMEASURED for cell in row[1:])]
    kept = [column for column in range(len(header)) if any(row[column] != UNMEASURED for row in rows)]
    return [header[column] for column in kept], [[row[column] for column in kept] for row in rows]


def _line(row: Row, widths: Sequence[int]) -> str:
    cells = [row[0].ljust(widths[0])]
    cells += [cell.rjust(width) for cell, width in zip(row[1:], widths[1:], strict=True)]
    return "  ".join(cells).rstrip()


def markdown(header: Row, rows: Sequence[Row]) -> str:
    lines = [header, ["---"] + ["---:"] * (len(header) - 1), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in lines)


def number(value: float | None) -> str:
    """Format with at least three significant digits and thousands separators (12,300 or 0.456), or a dash for
    None."""
    if value is None:
        return UNMEASURED
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}" if value else "0"


def counted(count: int, what: str) -> str:
    return f"{count:,} {what}{'s' * (count != 1)}"
