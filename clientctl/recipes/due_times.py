"""Computes when the ticks of a schedule are due."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import takewhile
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

lazy from cronsim import CronSim, CronSimError

from clientctl.arguments.durations import Duration, seconds_of

_MACROS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_SECOND, _MINUTE = timedelta(seconds=1), timedelta(minutes=1)
_SEASONS: Final = (datetime(2025, 1, 15, tzinfo=UTC), datetime(2025, 7, 15, tzinfo=UTC))
"""A time zone is described by its offsets at these times, because it need not have a name."""


class Times:
    """The due times of a schedule: multiples of `seconds` since 1970, or a cron expression in `timezone`.
    Raises ValueError. `str` returns the same text for the same schedule in every process."""

    def __init__(self, seconds: Duration | None, cron: str | None, timezone: tzinfo) -> None:
        if (seconds is None) == (cron is None):
            raise ValueError("give either seconds or cron")
        period_s = 0 if seconds is None else seconds_of(seconds, "seconds")
        if seconds is not None and not 0.001 <= period_s <= 1e9:
            raise ValueError(f"seconds must be between 0.001 and 1e9, not {period_s}")
        if not isinstance(cron, str | None):
            raise TypeError('cron must be a string, such as "0 3 * * *"')
        if not isinstance(timezone, tzinfo):
            raise TypeError('timezone must be a tzinfo, such as zoneinfo.ZoneInfo("Europe/Berlin")')
        self.timezone = timezone
        self._period = timedelta(seconds=period_s)
        self._cron = None if cron is None else _Cron(cron, _without_pytz(timezone))
        self.after(_SEASONS[0])  # refuses an expression that is never due

    def __str__(self) -> str:
        return str(self._cron or f"every {self._period.total_seconds()} s")

    def after(self, moment: datetime) -> datetime:
        """Return the first due time after `moment`."""
        if self._cron is None:
            return self.latest(moment) + self._period
        return self._cron.nearest(moment, reverse=False)

    def latest(self, moment: datetime) -> datetime:
        """Return the last due time at or before `moment`."""
        if self._cron is None:
            return moment - (moment - _EPOCH) % self._period
        due = self._cron.nearest(moment, reverse=True)
        # When daylight saving time ends, an hour occurs twice. A backward search from its second occurrence
        # skips the later times of the first, so search forward from the result.
        while (following := self.after(due)) <= moment:
            due = following
        return due


def _without_pytz(timezone: tzinfo) -> tzinfo:
    """Replace a pytz zone by zoneinfo's equivalent, because date arithmetic with pytz ignores changes of the
    UTC offset."""
    if not hasattr(timezone, "localize") or timezone.utcoffset(None) is not None:
        return timezone
    try:
        return ZoneInfo(str(timezone))
    except ZoneInfoNotFoundError:
        raise ValueError(f"timezone {timezone} is unknown to zoneinfo: install the package tzdata") from None


class _Cron:
    """A cron expression of five fields, or of six that begin with seconds.

    cronsim follows cron's rules for daylight saving time only with five fields, so it is given only those
    five, and the seconds are added to its results.
    """

    def __init__(self, expression: str, timezone: tzinfo) -> None:
        self._expression, self._timezone = expression, timezone
        fields = _MACROS.get(expression.strip().lower(), expression).upper().split()
        if len(fields) not in (5, 6):
            raise self._error("expected five fields: minute, hour, day, month and weekday")
        self._seconds = fields[0] if len(fields) == 6 else "0"
        self._minutes = " ".join(fields[-5:])
        self._second_offsets = [timedelta(0)]
        """The due times within a due minute."""
        if self._seconds != "0":
            offsets = (
                moment - _EPOCH for moment in self._times(f"{self._seconds} * * * * *", _EPOCH - _SECOND)
            )
            self._second_offsets = list(takewhile(lambda offset: offset < _MINUTE, offsets))

    def __str__(self) -> str:
        zone = "/".join(f"{season.astimezone(self._timezone):%z}" for season in _SEASONS)
        return f"cron {self._seconds} {self._minutes} {zone}"

    def nearest(self, moment: datetime, *, reverse: bool) -> datetime:
        """Return the first due time after `moment`, or with `reverse` one that is not after it."""
        start = moment.astimezone(UTC).replace(microsecond=0) + (_SECOND if reverse else -_MINUTE)
        for minute in self._times(self._minutes, start.astimezone(self._timezone), reverse=reverse):
            for offset in self._second_offsets[:: -1 if reverse else 1]:
                # Forwards, take the first time after `moment`; backwards, the first that is not after it.
                if ((due := minute.astimezone(UTC) + offset) <= moment) == reverse:
                    return due
        raise self._error("it is never due")

    def _times(self, fields: str, start: datetime, *, reverse: bool = False) -> Iterable[datetime]:
        try:
            return CronSim(fields, start, reverse)
        except CronSimError as error:
            raise self._error(str(error)) from None

    def _error(self, reason: str) -> ValueError:
        return ValueError(f"cron expression {self._expression!r}: {reason}")
