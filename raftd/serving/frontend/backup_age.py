"""The age of the backup, as `clientctl backup run` reports it to this server."""

from raftd.shared.limits import BACKUP_REPORT_LASTS_S
from raftd.shared.pb.table_pb2 import BackupSpace
from raftd.shared.tasks.clock import current_time

_AGE_MS_MAX = 10**15


class BackupAge:
    """The latest report of the *uploader*, the process that runs `clientctl backup run`."""

    def __init__(self) -> None:
        self._complete_at: float | None = None
        """The time up to which the backup is complete, on Trio's clock; None before the first report."""
        self._reported_at = 0.0
        self.oldest_ms = self.missing_bytes = 0
        self.space = BackupSpace()
        """As in the last `BackupAgeReport`."""

    def record(
        self, age_ms: int, oldest_ms: int = 0, missing_bytes: int = 0, space: BackupSpace | None = None
    ) -> None:
        """Record an uploader's report. The uploader with the newest backup counts, but an uploader that finds
        its backup lost can retract its own report."""
        self.oldest_ms, self.missing_bytes = oldest_ms, missing_bytes
        self.space = space or BackupSpace()
        now = current_time()
        complete_at = now - min(age_ms, _AGE_MS_MAX) / 1000
        is_outdated = now - self._reported_at > BACKUP_REPORT_LASTS_S
        if self._complete_at is None or complete_at > self._complete_at or is_outdated:
            self._complete_at, self._reported_at = complete_at, now

    def seconds(self) -> float | None:
        """Return None if no uploader has reported."""
        return None if self._complete_at is None else current_time() - self._complete_at

    def report_age_s(self) -> float:
        """Return how long ago the report behind `seconds` arrived."""
        return current_time() - self._reported_at
