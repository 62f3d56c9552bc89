"""Spreads LMDB's commits evenly, so that they leave room for the log's syncs.

A commit hands all its pages to the disk at once, and a sync of the log then waits in the same queue. A commit
cannot be paused, but it can begin early, while there is little to write: after one *step* of bytes. Only a
flood of small rows may accumulate beyond a step, because such rows share pages, and each flush would write
the same pages again.

The size of each step is random, so that the members do not all commit at the same time.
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
    """Decides when enough has accumulated for a flush. The flush thread calls `note`; any thread may call
    `is_due`."""

    def __init__(self) -> None:
        self._step_bytes = draw_step_bytes()
        self.limit_bytes = float(FIRST_FLUSH_BYTES)
        """The number of bytes that the disk has recently been able to flush within `COMMIT_TARGET_S`."""

    def is_due(self, size_bytes: int, rows: int, age_s: float, deleted_rows: int = 0) -> bool:
        """True if a flush should begin. The unflushed entries have `size_bytes`, and have changed `rows` rows
        over the last `age_s`. `deleted_rows` of these rows were removed by a compaction or a range
        deletion."""
        if size_bytes < self._step_bytes and rows < STEP_ROWS:
            return False
        # Flush now if waiting would save little: large rows share no pages, and a slow trickle of rows shares
        # few.
        are_large = size_bytes >= max(self._step_bytes, float((rows - deleted_rows) * SHARED_PAGE_BYTES))
        are_few = age_s >= SHARING_S and rows < 2 * STEP_ROWS
        return are_large or are_few or size_bytes >= self.limit_bytes

    def note(self, size_bytes: int, duration_s: float) -> None:
        """Record a flush that has made this many bytes of entries durable."""
        self._step_bytes = draw_step_bytes()
        # A small flush spends its time on syncs, so its duration says nothing about the disk's throughput.
        if size_bytes >= MIN_STEP_BYTES // 2 and duration_s > 0:
            fitting_bytes = max(float(MIN_STEP_BYTES), size_bytes * COMMIT_TARGET_S / duration_s)
            # A throttled volume absorbs a short burst at once, so only large flushes raise the limit.
            self.limit_bytes = min(fitting_bytes, max(self.limit_bytes, 2.0 * size_bytes))
