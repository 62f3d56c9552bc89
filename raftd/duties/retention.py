"""Retention: how much history `--auto-compaction-mode` and `--auto-compaction-retention` ask to keep.

Without a clock: the time is handed in. `raftd.duties.compactor` takes samples on every node and compacts
where it leads, so that a new leader knows as much as the old one.
"""

from collections import deque
from typing import Final, Protocol

from raftd.shared.settings.configuration import seconds_of

REVISION_CHECK_S: Final = 300.0
"""etcd's interval in mode `revision`."""
SAMPLES_PER_PERIOD: Final = 10
"""In mode `periodic`, for periods up to an hour; longer ones have so many samples per hour, as in etcd."""
SAMPLE_MIN_S: Final = 0.1
HOUR_S: Final = 3600.0


class Retention(Protocol):
    interval_s: float
    """Seconds between two calls of `target`."""

    def target(self, now_s: float, revision: int) -> int:
        """Return the revision to compact at, or 0 for none; `revision` is the current one."""


class KeepRevisions:
    """Keeps the newest `count` revisions."""

    interval_s = REVISION_CHECK_S

    def __init__(self, count: int) -> None:
        self._count = count

    def target(self, now_s: float, revision: int) -> int:
        return max(0, revision - self._count)


class KeepPeriod:
    """Keeps the revisions of the last `period_s` seconds, and up to one sampling interval more."""

    def __init__(self, period_s: float) -> None:
        self.interval_s = max(min(period_s, HOUR_S) / SAMPLES_PER_PERIOD, SAMPLE_MIN_S)
        self._period_s = period_s
        self._samples: deque[tuple[float, int]] = deque()
        self._reached = 0

    def target(self, now_s: float, revision: int) -> int:
        self._samples.append((now_s, revision))
        # A timer may fire early by the last bits of its float.
        while self._samples and self._samples[0][0] <= now_s - self._period_s + 1e-6:
            _, self._reached = self._samples.popleft()
        return self._reached


def retention(mode: str, value: str) -> Retention | None:
    """Return what the flags ask for, or None where they ask for no compaction. Raises ValueError, which says
    what a valid value is."""
    if mode == "revision":
        if not value.isdecimal() or not value.isascii():
            raise ValueError("a number of revisions, as --auto-compaction-mode is revision")
        return KeepRevisions(int(value)) if int(value) else None
    if value.isdecimal() and value.isascii():
        period_s = int(value) * HOUR_S
    else:
        try:
            period_s = seconds_of(value)
        except ValueError:
            raise ValueError("hours, or a duration such as 90m or 1h30m") from None
    return KeepPeriod(period_s) if period_s else None
