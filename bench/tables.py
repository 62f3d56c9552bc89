"""Formats figures as text: aligned columns for a terminal, or Markdown. No I/O."""

from collections.abc import Callable, Sequence

Row = Sequence[str]

Draw = Callable[[Row, Sequence[Row]], str]
"""Renders a header and rows as a table: `aligned` or `markdown`."""


def aligned(header: Row, rows: Sequence[Row]) -> str:
    """Render aligned columns: the first left-aligned, the others right-aligned."""
    widths = [max(len(row[column]) for row in (header, *rows)) for column in range(len(header))]
    lines = [_line(row, widths) for row in (header, *rows)]
    return "\n".join([lines[0], "  ".join("-" * width for width in widths), *lines[1:]])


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
        return "–"
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}" if value else "0"


def counted(count: int, what: str) -> str:
    return f"{count:,} {what}{'s' * (count != 1)}"
