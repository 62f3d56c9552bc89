"""Parses and formats the durations and sizes of all programs. This module avoids slow imports.

A parser raises ValueError with a description of what it expects, such as "a size such as 8GiB".
"""

import math
import re
from typing import Final

_SECOND_NS: Final = 10**9
_UNITS_NS: Final = {
    **dict.fromkeys(("w", "week", "weeks"), 7 * 24 * 3600 * _SECOND_NS),
    **dict.fromkeys(("d", "day", "days"), 24 * 3600 * _SECOND_NS),
    **dict.fromkeys(("h", "hour", "hours"), 3600 * _SECOND_NS),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60 * _SECOND_NS),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), _SECOND_NS),
    "ms": 10**6,
    "us": 1000,
    "µs": 1000,
    "ns": 1,
}
_NUMBER: Final = r"(\d+(?:\.\d*)?|\.\d+)"
_AMOUNT: Final = rf"{_NUMBER} *({'|'.join(sorted(_UNITS_NS, key=len, reverse=True))}) *"
_SIZE_UNITS: Final = ("B", "kB", "MB", "GB", "TB", "PB", "EB")


def parse_duration(text: str, unit: str = "") -> float:
    """Parse a duration such as `300ms`, `1h30m` or `3 days` into seconds.

    With a `unit`, such as "ms", the result is in that unit, and so is a bare number. Without one, a bare
    number is refused.
    """
    text = text.strip()
    text += unit if re.fullmatch(_NUMBER, text) else ""
    if re.fullmatch(f"(?:{_AMOUNT})+", text):
        total_ns = sum(float(number) * _UNITS_NS[name] for number, name in re.findall(_AMOUNT, text))
        if math.isfinite(total_ns):
            return round(total_ns) / _UNITS_NS[unit or "s"]
    raise ValueError("a duration such as 300ms, 90s, 1h30m or 7d")


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that keeps it whole: `300ms`, `90s`, `3d`."""
    total_ns = round(seconds * _SECOND_NS)
    unit = next(unit for unit in ("d", "h", "m", "s", "ms", "us", "ns") if total_ns % _UNITS_NS[unit] == 0)
    return f"{total_ns // _UNITS_NS[unit]}{unit}" if total_ns else "0"


def parse_size(text: str) -> int:
    """Parse a size into bytes. As in Kubernetes, `8G` and `8GB` are decimal, and `8Gi` and `8GiB` binary."""
    if match := re.fullmatch(r"(\d{1,19}(?:\.\d*)?|\.\d+) *(?:([kmgtpe])(i?)b?|b)", text.strip().lower()):
        exponent = "kmgtpe".index(match[2]) + 1 if match[2] else 0
        return round(float(match[1]) * math.pow(1024 if match[3] else 1000, exponent))
    try:
        return int(text)
    except ValueError:
        raise ValueError("a size such as 4096, 500MB or 8GiB") from None


def format_size(size_bytes: int) -> str:
    """Format a size in SI units with two digits, as etcdctl does: `20 kB`, `1.6 MB`."""
    if size_bytes < 10:
        return f"{size_bytes} B"
    exponent = min(int(math.log(size_bytes, 1000)), len(_SIZE_UNITS) - 1)
    value = math.floor(size_bytes / 1000**exponent * 10 + 0.5) / 10
    return f"{value:.0f} {_SIZE_UNITS[exponent]}" if value >= 10 else f"{value:.1f} {_SIZE_UNITS[exponent]}"
