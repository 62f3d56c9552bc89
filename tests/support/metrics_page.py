"""The metrics that docs/reference/metrics.md documents."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/reference/metrics.md"
NOT_OURS = ("process_", "python_")


def unexplained(served: str) -> set[str]:
    """Return the names of metrics that a daemon serves and the page lacks."""
    names = re.findall(r"^# HELP (\w+)", served, re.MULTILINE)
    assert len(names) > 20
    explained = set(re.findall(r"^\| `(\w+)`", PAGE.read_text(), re.MULTILINE))
    return {name for name in names if not name.startswith(NOT_OURS)} - explained
