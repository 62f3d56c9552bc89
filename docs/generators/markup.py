"""Writes Markdown for the generated pages."""

import inspect
import re


def text(docstring):
    """Return a docstring as Markdown in which nothing is mistaken for HTML."""
    cleaned = inspect.cleandoc(docstring or "").replace("\b\n", "")
    return re.sub(r"(`[^`]*`)|<", lambda found: found[1] or "&lt;", cleaned)


def table(header, rows):
    cells = [[" ".join(cell.split()).replace("|", "&#124;") for cell in row] for row in rows]
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *cells))
