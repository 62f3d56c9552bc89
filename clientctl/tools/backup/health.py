"""The uploader's successes and failures: its log lines, its metrics, and the pauses between retries."""

from collections.abc import Callable, Iterable, Iterator

import trio
from prometheus_client import Metric

from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.config import PAUSE_MAX_S, PAUSE_MIN_S
from clientctl.tools.backup.errors import StorageError
from clientctl.tools.backup.objects import TimelineId
from raftd.shared.process.metrics import counter, gauge


class Health:
    def __init__(self, say: Callable[[str], None]) -> None:
        self.say = say
        self.revision = 0
        """The newest revision that this uploader knows to be stored."""
        self.complete_ms = 0
        """Every write before this time is stored."""
        self.verified_ms = 0
        self.is_lost = False
        """True from the discovery that the backup cannot be restored until it can be again."""
        self.missing_bytes = 0
        """What the backup's volume lacks to leave room for a restore."""
        self._oldest_ms: dict[TimelineId, int] = {}
        self.failures = 0
        self.storage_failures = 0
        self.changed = trio.Event()
        """Set and replaced by `notify`."""
        self._pauses_s: dict[str, float] = {}

    @property
    def oldest_ms(self) -> int:
        """The oldest moment that can be restored; 0 if none is known."""
        return min(self._oldest_ms.values(), default=0)

    def listed(self, timelines: Iterable[Timeline], *, is_complete: bool) -> None:
        """Record what the storage has. Unless that `is_complete`, other timelines are as before."""
        found = {timeline.id: timeline.snapshots[0].end_ms for timeline in timelines if timeline.snapshots}
        self._oldest_ms = found if is_complete else self._oldest_ms | found

    def notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def stored(self, revision: int, complete_ms: int) -> None:
        """Record that a restore now gives this revision or a later one."""
        self.revision, self.complete_ms, self.is_lost = revision, complete_ms or self.complete_ms, False

    def lost(self) -> None:
        """Retract all that has been reported."""
        self.revision = self.complete_ms = self.verified_ms = 0
        self.is_lost = True
        self.notify()

    def failed(self, activity: str, error: Exception, pause_max_s: float = PAUSE_MAX_S) -> float:
        """Count a failure, report it if it is the first in a row, and return the pause before the retry."""
        self.failures += 1
        self.storage_failures += isinstance(error, StorageError)
        if activity not in self._pauses_s:
            self.say(f"{activity} fails, trying again: {error}")
        self._pauses_s[activity] = min(2 * self._pauses_s.get(activity, PAUSE_MIN_S / 2), pause_max_s)
        self.notify()
        return self._pauses_s[activity]

    def succeeded(self, activity: str) -> None:
        if self._pauses_s.pop(activity, None):
            self.say(f"{activity} works again")
        self.notify()

    def metrics(self) -> Iterator[Metric]:
        about = "Every write before this time is in the backup, in seconds since 1970."
        yield gauge("raftd_backup_complete_timestamp_seconds", about, self.complete_ms / 1000)
        about = "When a replay of the backup last had the cluster's HashKV, in seconds since 1970."
        yield gauge("raftd_backup_verified_timestamp_seconds", about, self.verified_ms / 1000)
        about = "The oldest moment that can be restored, in seconds since 1970."
        yield gauge("raftd_backup_oldest_timestamp_seconds", about, self.oldest_ms / 1000)
        about = "The free space that the backup's volume lacks to leave room for a restore."
        yield gauge("raftd_backup_missing_bytes", about, self.missing_bytes)
        yield gauge("raftd_backup_revision", "The newest revision in the backup.", self.revision)
        about = "Failed attempts to reach the cluster, to store or to verify."
        yield counter("raftd_backup_failures_total", about, self.failures)
