"""Parses times as people type them, and formats them. Times are milliseconds since 1970."""

import re
import time
from datetime import UTC, datetime, timedelta
from typing import Final

_UNITS_S: Final = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 24 * 3600),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 24 * 3600),
}
_AMOUNT: Final = rf"(\d{{1,9}}(?:\.\d+)?) *({'|'.join(sorted(_UNITS_S, key=len, reverse=True))}) *"
_EXAMPLES: Final = "2026-03-01T14:32:00Z, '2026-03-01 14:32', 14:32 or '15m ago'"


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def format_time(time_ms: int) -> str:
    """Return the time in UTC, in a form that `parse_time` reads back exactly."""
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03}Z"


def parse_span(text: str) -> float:
    """Return the seconds in `15m`, `1h30m` or `3 days`. Raises ValueError."""
    if not re.fullmatch(f"(?:{_AMOUNT})+", text):
        raise ValueError(f"{text!r} is not a duration such as 15m, 12h or 3d")
    return sum(float(number) * _UNITS_S[unit] for number, unit in re.findall(_AMOUNT, text))


def parse_time(text: str, present_ms: int) -> int:
    """Parse a past time. Without a zone it is local, and without a date it is today. Raises ValueError."""
    text = text.strip()
    if text.endswith("ago"):
        time_ms = present_ms - round(parse_span(text.removesuffix("ago").strip()) * 1000)
    else:
        time_ms = round(_parse_moment(text, present_ms).timestamp() * 1000)
    if time_ms < 0:
        raise ValueError(f"{text!r} is before 1970")
    if time_ms > present_ms:
        raise ValueError(f"{text!r} is {format_time(time_ms)}, in the future: give a date and a zone")
    return time_ms


def _parse_moment(text: str, present_ms: int) -> datetime:
    iso = re.sub(r" *(UTC|GMT)$", "Z", text.upper())
    iso = re.sub(r"(^|[T ])(\d:)", r"\g<1>0\2", iso, count=1)
    if re.fullmatch(r"\d{4}-\d\d-\d\d", iso):
        raise ValueError(f"{text!r} is a whole day: add a time, as in {text}T14:32")
    if re.match(r"\d\d?[/.]\d\d?[/.]", iso):
        raise ValueError(f"{text!r} may begin with the day or with the month: write YYYY-MM-DD")
    try:
        if clock := re.fullmatch(r"(?:TODAY +|(YESTERDAY) +)?(\d\d:.*)", iso):
            zone = datetime.fromisoformat(f"2000-01-01T{clock[2]}").tzinfo
            today = datetime.fromtimestamp(present_ms / 1000, zone).date()
            iso = f"{today - timedelta(days=bool(clock[1]))}T{clock[2]}"
        # Python would read a fraction of an hour or a minute as one of a second.
        if not re.search(r"\d[T ]\d", iso) or re.search(r"[T ]\d\d(:?\d\d)?[.,]", iso):
            raise ValueError
        moment = datetime.fromisoformat(iso)
    except ValueError:
        raise ValueError(f"{text!r} is not a time such as {_EXAMPLES}") from None
    first, second = (moment.replace(fold=fold).timestamp() for fold in (0, 1))
    if first != second:
        what = "occurred twice" if first < second else "did not occur"
        raise ValueError(f"{text!r} {what} here, because the clocks were changed: add a zone, such as +01:00")
    return moment
