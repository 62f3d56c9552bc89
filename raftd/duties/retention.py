"""Retention policies: how much history to keep, as set by `--auto-compaction-mode` and
`--auto-compaction-retention`.

The caller passes in the time. `raftd.duties.compactor` samples the revision on every node, so that a new
leader has the same samples as the old one, but it compacts only on the leader.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final, Protocol

from raftd.shared.settings.units import parse_duration

REVISION_CHECK_S: Final = 300.0
"""etcd's interval in mode `revision`."""
SAMPLES_PER_PERIOD: Final = 10
"""For mode `periodic`. As in etcd, periods longer than an hour get this many samples per hour."""
SAMPLE_MIN_S: Final = 0.1
HOUR_S: Final = 3600.0
SAVED_SAMPLES_MAX: Final = 1024
"""About this many of a long period's samples survive a restart."""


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
        self._expired_revision = 0
        """The newest sampled revision that is at least one period old."""

    def target(self, now_s: float, revision: int) -> int:
        self._samples.append((now_s, revision))
        # Allow for a timer that fires early because of float rounding.
        while self._samples and self._samples[0][0] <= now_s - self._period_s + 1e-6:
            _, self._expired_revision = self._samples.popleft()
        return self._expired_revision

    def ages(self, now_s: float) -> list[tuple[float, int]]:
        """Return a thinned-out list of the samples for `resume`, oldest first, as (age in seconds,
        revision)."""
        saved: list[tuple[float, int]] = []
        for at_s, revision in self._samples:
            if not saved or saved[-1][0] - (now_s - at_s) >= self._period_s / SAVED_SAMPLES_MAX:
                saved.append((now_s - at_s, revision))
        return saved

    def resume(self, now_s: float, ages: Iterable[tuple[float, int]]) -> None:
        """Continue with the samples of an earlier process, which may have had a different period."""
        self._samples = deque((now_s - age_s, revision) for age_s, revision in ages)


def retention(mode: str, value: str) -> Retention | None:
    """Return the policy that the flags select, or None for no automatic compaction. Raises ValueError with a
    description of the valid values."""
    if mode == "revision":
        if not value.isdecimal() or not value.isascii():
            raise ValueError("a number of revisions, because --auto-compaction-mode is revision")
        return KeepRevisions(int(value)) if int(value) else None
    period_s = round(parse_duration(value, "h") * HOUR_S, 9)
    return KeepPeriod(period_s) if period_s else None
