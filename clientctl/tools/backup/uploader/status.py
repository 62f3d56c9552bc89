"""What an uploader reports in its log, its metrics and to `doctor`, and the pauses between its retries."""

from collections.abc import Callable, Iterator, Sequence

import trio
from prometheus_client import Metric

from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.config import PAUSE_MAX_S, PAUSE_MIN_S
from clientctl.tools.backup.errors import Lost, StorageError, is_lack_of_space
from clientctl.tools.backup.objects import TimelineId
from raftd.serving.process.metrics import counter, gauge
from raftd.shared.pb.table_pb2 import BackupSpace


class Status:
    """Other classes read its fields, and change them only through its methods."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self.say = say
        self.revision = 0
        """The newest revision that this uploader knows to be stored."""
        self.complete_ms = 0
        """Every write before this time is stored."""
        self.verified_ms = 0
        self.is_lost = False
        """True while the backup is known not to be restorable."""
        self.missing_bytes = 0
        """How much more free space the backup's volume needs for a restore."""
        self.space = BackupSpace()
        self.newest_ms = 0
        """The time of the newest object in the last listing."""
        self._oldest_ms: dict[TimelineId, int] = {}
        self.failures = 0
        self.storage_failures = 0
        self.changed = trio.Event()
        """Set and replaced after each success and each failure."""
        self._pauses_s: dict[str, float] = {}

    @property
    def oldest_ms(self) -> int:
        """The time of the oldest restore point; 0 if none is known."""
        return min(self._oldest_ms.values(), default=0)

    def listed(self, timelines: Sequence[Timeline], *, is_complete: bool) -> None:
        """Record a listing of the storage. Unless the listing `is_complete`, what is known of other timelines
        is kept."""
        oldest_ms = {
            timeline.id: timeline.snapshots[0].end_ms for timeline in timelines if timeline.snapshots
        }
        self._oldest_ms = oldest_ms if is_complete else self._oldest_ms | oldest_ms
        self.newest_ms = max((timeline.last_ms for timeline in timelines), default=0)

    def _notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def stored(self, revision: int, complete_ms: int) -> None:
        """Record that a restore now gives this revision or a later one."""
        self.revision = revision
        self.complete_ms = complete_ms or self.complete_ms
        self.is_lost = False

    def verified(self, time_ms: int) -> None:
        self.verified_ms = time_ms

    def measured(self, size_bytes: int, limit_bytes: int, *, is_shortened: bool) -> None:
        self.space.size_bytes, self.space.limit_bytes = size_bytes, limit_bytes
        self.space.is_shortened = is_shortened

    def estimated(self, missing_bytes: int, fitting_limit_bytes: int) -> None:
        """Record the missing space, and a suggested size limit. That limit would free the missing space or,
        if no space is missing, replace a limit that is too high for the volume."""
        self.missing_bytes, self.space.fitting_limit_bytes = missing_bytes, fitting_limit_bytes

    def ended(self, reason: Exception) -> None:
        """Report why a recording has ended."""
        self.failures += isinstance(reason, Lost)
        self.say(str(reason))

    def lost(self) -> None:
        """Record that the backup cannot be restored, and reset the reported revision and times."""
        self.revision = self.complete_ms = self.verified_ms = 0
        self.is_lost = True
        self._notify()

    def failed(
        self,
        activity: str,
        error: Exception,
        pause_max_s: float = PAUSE_MAX_S,
        *,
        blocks_backup: bool = False,
    ) -> float:
        """Count a failure, report it if it is the first in a row, and return the pause before the retry.
        With `blocks_backup`, no changes are stored until the activity succeeds."""
        self.failures += 1
        self.storage_failures += isinstance(error, StorageError) or is_lack_of_space(error)
        if blocks_backup:
            if is_lack_of_space(error) and not self.space.is_paused:
                self.say("the backup has paused for lack of space; `clientctl doctor` suggests remedies")
            self.space.is_paused = is_lack_of_space(error)
        if activity not in self._pauses_s:
            self.say(f"{activity} failed; retrying: {error}")
        self._pauses_s[activity] = min(2 * self._pauses_s.get(activity, PAUSE_MIN_S / 2), pause_max_s)
        self._notify()
        return self._pauses_s[activity]

    def succeeded(self, activity: str, *, resumes_backup: bool = False) -> None:
        if resumes_backup:
            self.space.is_paused = False
        if self._pauses_s.pop(activity, None):
            self.say(f"{activity} works again")
        self._notify()

    def metrics(self) -> Iterator[Metric]:
        about = "Every write before this time is in the backup, in seconds since 1970."
        yield gauge("raftd_backup_complete_timestamp_seconds", about, self.complete_ms / 1000)
        about = "When a replay of the backup last matched the cluster's HashKV, in seconds since 1970."
        yield gauge("raftd_backup_verified_timestamp_seconds", about, self.verified_ms / 1000)
        about = "The time of the oldest restore point, in seconds since 1970."
        yield gauge("raftd_backup_oldest_timestamp_seconds", about, self.oldest_ms / 1000)
        about = "The additional free space that the backup's volume needs to leave room for a restore."
        yield gauge("raftd_backup_missing_bytes", about, self.missing_bytes)
        about = "The backup's size, as it counts towards the limit; 0 for a bucket without a limit."
        yield gauge("raftd_backup_size_bytes", about, self.space.size_bytes)
        about = "The size above which the oldest restore points are deleted; 0 if there is none."
        yield gauge("raftd_backup_size_limit_bytes", about, self.space.limit_bytes)
        yield gauge("raftd_backup_revision", "The newest revision in the backup.", self.revision)
        about = "Failed attempts to reach the cluster, store an object or verify the backup."
        yield counter("raftd_backup_failures_total", about, self.failures)
