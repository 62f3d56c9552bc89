"""Draws tables as etcdctl does: with centred headings, and cells aligned to the right."""

import time
from collections.abc import Iterable, Sequence
lazy from datetime import datetime

_PADDED_WIDTH_MAX = 40


class Table:
    """A table that can be streamed: pass all rows to `measure` first, and then draw them with `rows`."""

    def __init__(self, headings: Sequence[str]) -> None:
        self._headings = headings
        self._widths = [len(heading) for heading in headings]

    def measure(self, rows: Iterable[Sequence[str]]) -> None:
        """Widen the columns for these rows."""
        for index, cells in enumerate(zip(*rows, strict=True)):
            self._widths[index] = max(self._widths[index], *map(len, cells))

    def head(self) -> bytes:
        """Draw the headings."""
        cells = [_centred(text, width) for text, width in zip(self._headings, self._widths, strict=True)]
        return self.rule() + _line(cells) + self.rule()

    def rows(self, rows: Iterable[Sequence[str]]) -> bytes:
        """Draw some rows."""
        line = _line([f"%{width}s" for width in self._widths]).decode()
        return "".join([line % tuple(row) for row in rows]).encode("utf-8", "surrogateescape")

    def rule(self) -> bytes:
        """Draw the horizontal line used around the headings and after the last row."""
        return b"+" + b"+".join([b"-" * (width + 2) for width in self._widths]) + b"+\n"


def table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> bytes:
    """Draw a whole table."""
    drawn = Table(headings)
    drawn.measure(rows)
    return drawn.head() + drawn.rows(rows) + (drawn.rule() if rows else b"")


def columns(headings: Sequence[str], rows: Sequence[Sequence[str]], *, text_from: int) -> str:
    """Return plain columns without rules: figures aligned right, and from column `text_from` on, text aligned
    left. A very long cell shifts only the rest of its own row."""
    widths = [
        max(len(cell) for cell in column if len(cell) <= _PADDED_WIDTH_MAX)
        for column in zip(headings, *rows, strict=True)
    ]
    lines = [
        [
            cell.rjust(width) if index < text_from else cell.ljust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        for row in (headings, *rows)
    ]
    return "".join("  ".join(cells).rstrip() + "\n" for cells in lines)


def printable(data: bytes) -> str:
    """Return the text of a cell. Bytes that would break the table are escaped."""
    text = data.decode("utf-8", "backslashreplace")
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else _escaped(character) for character in text)


def _escaped(character: str) -> str:
    return character.encode("unicode_escape").decode("ascii")


def _line(cells: Sequence[str]) -> bytes:
    return f"| {' | '.join(cells)} |\n".encode("utf-8", "surrogateescape")


def _centred(text: str, width: int) -> str:
    left = (width - len(text)) // 2
    return " " * left + text + " " * (width - len(text) - left)


def utc_time(time_s: int | None) -> str:
    """Format the time of a revision, in seconds since 1970. `time_s` is None if no node remembers the
    time."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time_s)) if time_s else "time unknown"


def iso_time(moment: datetime | None) -> str | None:
    """Format a time in UTC for JSON, or for a column without spaces."""
    return None if moment is None else moment.strftime("%Y-%m-%dT%H:%M:%SZ")
