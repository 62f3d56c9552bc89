"""The age of the backup, as `clientctl backup run` reports it to this server."""

from collections.abc import Mapping

import trio

from raftd.shared.etcd.token_format import BACKUP_AGE_METADATA

_DIGITS_MAX = 15


class BackupAge:
    def __init__(self) -> None:
        self._complete_at: float | None = None

    def take(self, metadata: Mapping[str, str]) -> None:
        """Record the report in an administrator's call, if it has one. The most current uploader counts."""
        age_ms = metadata.get(BACKUP_AGE_METADATA, "")
        if age_ms.isdecimal() and len(age_ms) <= _DIGITS_MAX:
            complete_at = trio.current_time() - int(age_ms) / 1000
            if self._complete_at is None or complete_at > self._complete_at:
                self._complete_at = complete_at

    def seconds(self) -> float | None:
        """Return None if no uploader has reported."""
        return None if self._complete_at is None else trio.current_time() - self._complete_at
