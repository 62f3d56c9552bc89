"""Spreads LMDB's commits evenly, so that they leave room for the log's syncs.

A commit hands all its pages to the disk at once, and a sync of the log then waits in the same queue. A commit
cannot be paused, but it can begin early, with little to write: after one *step* of bytes. Only a flood of
small rows may accumulate further, because they share pages, and each flush would write those again.

Steps are drawn at random, so that the members take turns.
"""

import random

from raftd.store.limits import (
    COMMIT_TARGET_S,
    FIRST_FLUSH_BYTES,
    MIN_STEP_BYTES,
    SHARED_PAGE_BYTES,
    SHARING_S,
    STEP_ROWS,
)


def draw_step_bytes() -> float:
    """Return the size of a step. It is random, because all members write the same bytes, and writes proceed
    only as long as a majority is not committing."""
    return random.uniform(MIN_STEP_BYTES, 2 * MIN_STEP_BYTES)


class Pacing:
    """Decides when a flush is due by its size. The flush thread calls `note`, and any thread may ask."""

    def __init__(self) -> None:
        self._step_bytes = draw_step_bytes()
        self.limit_bytes = float(FIRST_FLUSH_BYTES)
        """What the disk has lately flushed within `COMMIT_TARGET_S`."""

    def is_due(self, size_bytes: int, rows: int, age_s: float, deleted_rows: int = 0) -> bool:
        """True if a flush should begin for entries of this size, which have changed `rows` in `age_s`.
        Of those, a compaction or a range deletion has removed `deleted_rows`."""
        if size_bytes < self._step_bytes and rows < STEP_ROWS:
            return False
        are_large = size_bytes >= max(self._step_bytes, float((rows - deleted_rows) * SHARED_PAGE_BYTES))
        are_few = age_s >= SHARING_S and rows < 2 * STEP_ROWS
        return are_large or are_few or size_bytes >= self.limit_bytes

    def note(self, size_bytes: int, duration_s: float) -> None:
        """Record a flush that has made this many bytes of entries durable."""
        self._step_bytes = draw_step_bytes()
        # The time of a small flush is that of its syncs, so it says nothing about the disk's throughput.
        if size_bytes >= MIN_STEP_BYTES // 2 and duration_s > 0:
            fitting_bytes = max(float(MIN_STEP_BYTES), size_bytes * COMMIT_TARGET_S / duration_s)
            # A throttled volume absorbs a short burst at once, so only large flushes raise the limit.
            self.limit_bytes = min(fitting_bytes, max(self.limit_bytes, 2.0 * size_bytes))
