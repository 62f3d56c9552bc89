"""Keeps LMDB's commits short on a slow or throttled disk, so that they leave room for the log's syncs.

A commit hands all its pages to the disk at once, and a sync of the log then waits in the same queue. A
commit cannot be paused, but the next one can begin earlier, with less to write.
"""

import math

from raftd.store.limits import COMMIT_TARGET_S, MIN_PACED_BYTES


class Pacing:
    """One thread reports the commits of one database, and any thread may read the limit."""

    def __init__(self, max_bytes: int) -> None:
        """`max_bytes` is the size at which a commit begins anyway."""
        self._max_bytes = max_bytes
        self.limit_bytes = math.inf
        """The next commit should begin once this much is waiting. Infinite while the disk keeps up."""

    def note(self, size_bytes: int, duration_s: float) -> None:
        """Record a commit that has made this many bytes of entries durable."""
        if size_bytes < MIN_PACED_BYTES // 2:
            return  # its time is that of its syncs, so it says nothing about the disk's throughput
        if duration_s > COMMIT_TARGET_S:
            self.limit_bytes = max(float(MIN_PACED_BYTES), size_bytes * COMMIT_TARGET_S / duration_s)
        elif duration_s < COMMIT_TARGET_S / 2:
            self.limit_bytes = max(self.limit_bytes, 2.0 * size_bytes)
        if self.limit_bytes >= self._max_bytes:
            self.limit_bytes = math.inf
