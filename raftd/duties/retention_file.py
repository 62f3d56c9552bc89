"""Keeps the ages of revisions across restarts, so that a retention of a day also compacts on machines that
never run for that long.

Ages count only the time for which the node has run, so a clock jump cannot shorten the history. Losing
the file only restarts the period, so it is not synced.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from raftd.store.errors import StoreRefused
from raftd.store.files.directory import RETENTION_FILE, RETENTION_PART_FILE
from raftd.store.meta.records import seal, unseal


class RetentionFile:
    """Both methods block. A recovery reuses revisions, so the file is valid only for its `cluster_id`."""

    def __init__(self, directory: Path, cluster_id: int) -> None:
        self._directory = directory
        self._key = b"retention %x" % cluster_id

    def load(self) -> list[tuple[float, int]]:
        """Return what was saved last; nothing if the file is missing, damaged or of another lineage."""
        try:
            (ages,) = unseal(self._key, (self._directory / RETENTION_FILE).read_bytes(), 1)
        except OSError, StoreRefused:
            return []
        return [(age_s, revision) for age_s, revision in ages]

    def save(self, ages: Sequence[tuple[float, int]]) -> None:
        part = self._directory / RETENTION_PART_FILE
        with suppress(OSError):  # the store reports a full or broken disk
            with open(part, "wb", opener=partial(os.open, mode=0o600)) as file:
                file.write(seal(self._key, [ages]))
            part.replace(self._directory / RETENTION_FILE)
