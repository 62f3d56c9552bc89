"""Parses times as people type them, and formats them. Times are milliseconds since 1970."""

import re
import time
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from typing import Final

from raftd.shared.settings.units import parse_duration

_WEEKDAYS: Final = ("MON", "TUE", "WED", "THU", "FRI", "SAT", "SUN")
_MONTHS: Final = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_MOMENT: Final = re.compile(
    rf"""(?:(?P<weekday>{"|".join(_WEEKDAYS)}),?\ )?
    (?:(?P<date>\d{{4}}[\dW-]{{3,6}})[T\ ]
      |(?P<month>{"|".join(_MONTHS)})\ (?P<day>\d\d?)[ ]
      |(?P<relative>TODAY|YESTERDAY)\ )?
    (?P<clock>\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)?
      |(?(date)\d\d(?:\d\d(?:\d\d(?:[.,]\d+)?)?|(?!-))|\d\d?(?=\ ?[AP]M)))
    (?:\ ?(?P<half>[AP]M))?
    (?:\ ?(?P<offset>[+-]\d\d(?::?[0-5]\d)?)|\ ?(?P<zone>[A-Z]{{1,5}}))?
    (?(month)(?:\ (?P<year>\d{{4}}))?)""",
    re.VERBOSE,
)
"""ISO 8601, and what journalctl, systemctl and date print. T14-05 is refused: 05 may be minutes or a zone."""
_EXAMPLES: Final = "2026-03-01T14:32:00Z, '2026-03-01 14:32', 14:32 or '15m ago'"


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def format_time(time_ms: int) -> str:
    """Return the time in UTC, in a form that `parse_time` reads back exactly."""
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03}Z"


def parse_time(text: str, present_ms: int) -> int:
    """Parse a past time. Without a zone it is local, and without a date it is today. Raises ValueError."""
    text = re.sub(r";[^;]* ago$", "", text.strip())  # `systemctl status` adds a rounded age
    if seconds := re.fullmatch(r"(?:@|(?=\d{10}\.))(\d{1,11}(?:\.\d+)?)", text):
        time_ms = round(float(seconds[1]) * 1000)
    elif text.endswith("ago"):
        try:
            time_ms = present_ms - round(parse_duration(text.removesuffix("ago")) * 1000)
        except ValueError as expected:
            raise ValueError(f"{text.removesuffix('ago').strip()!r} is not {expected}") from None
    else:
        time_ms = round(_parse_moment(text, present_ms).timestamp() * 1000)
    if time_ms < 0:
        raise ValueError(f"{text!r} is before 1970")
    if time_ms > present_ms:
        raise ValueError(
            f"{text!r} means {format_time(time_ms)}, which is in the future: give a date and a time zone"
        )
    return time_ms


def _parse_moment(text: str, present_ms: int) -> datetime:
    words = " ".join(text.upper().split())
    if re.fullmatch(r"\d{4}-\d\d-\d\d", words):
        raise ValueError(f"{text!r} is a whole day: add a time, as in {text}T14:32")
    if re.match(r"\d\d?[/.]\d\d?[/.]", words):
        raise ValueError(
            f"{text!r} is ambiguous, because it could start with the day or the month: use YYYY-MM-DD"
        )
    try:
        if not (match := _MOMENT.fullmatch(words)):
            raise ValueError
        zone_name = match["zone"]
        offset = "Z" if zone_name in ("Z", "UTC", "GMT") else match["offset"] or ""
        clock = time_of_day.fromisoformat(_clock_of(match) + offset)
        moment = datetime.combine(
            _date_of(match, datetime.fromtimestamp(present_ms / 1000, clock.tzinfo)), clock
        )
    except ValueError:
        raise ValueError(f"{text!r} is not a time such as {_EXAMPLES}") from None
    if match["weekday"] not in (None, _WEEKDAYS[moment.weekday()]):
        raise ValueError(f"{text!r} has the wrong weekday for {moment.date()}: use YYYY-MM-DD")
    # The two readings of a local time differ only around a change of daylight saving time.
    first, second = (moment.replace(fold=fold).timestamp() for fold in (0, 1))
    if zone_name and not offset:
        # An abbreviation means different zones around the world, so only this machine's own is known.
        if fitting := [
            moment for moment in (first, second) if time.localtime(moment).tm_zone.upper() == zone_name
        ]:
            return datetime.fromtimestamp(fitting[0], UTC)
        raise ValueError(
            f"{zone_name} is not this machine's time zone at {text!r}: give an offset, such as +01:00"
        )
    if first != second:
        what = "occurred twice" if first < second else "did not occur"
        raise ValueError(
            f"{text!r} {what} here, because the clocks were changed: add an offset, such as +01:00"
        )
    return moment


def _clock_of(match: re.Match[str]) -> str:
    """Return the time of day in ISO 8601. Raises ValueError."""
    hour, colon, rest = match["clock"].partition(":")
    if match["half"]:
        if not 1 <= int(hour) <= 12:
            raise ValueError
        hour = str(int(hour) % 12 + 12 * (match["half"] == "PM"))
    return hour.zfill(2) + colon + rest


def _date_of(match: re.Match[str], present: datetime) -> date:
    """Return the date in a matched time. A date without a year means the most recent such day. Raises
    ValueError."""
    if match["date"]:
        return date.fromisoformat(match["date"])
    if match["month"]:
        day = 1 + _MONTHS.index(match["month"]), int(match["day"])
        latest_year = present.year - 1 if day > (present.month, present.day) else present.year
        return date(int(match["year"] or latest_year), *day)
    return present.date() - timedelta(days=match["relative"] == "YESTERDAY")
