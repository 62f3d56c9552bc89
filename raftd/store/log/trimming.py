"""The log's retention policy: flushed entries may be trimmed, except for the most recent ones.

A follower that needs trimmed entries gets a snapshot instead.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from raftd.store.limits import MAX_LOG_BYTES, TRIM_BATCH_ENTRIES
from raftd.store.log.entries import LogPosition


class Trimming:
    """Decides how far to trim. Other threads set the limits, and the log thread reads them."""

    def __init__(self, kept_entries: int) -> None:
        self.kept_entries = kept_entries
        """The number of flushed entries to retain, unless the log exceeds `max_bytes`."""
        self.max_bytes = MAX_LOG_BYTES
        self.flushed_index = 0
        """The last flushed entry. Later entries must be retained, because they are applied again after a
        crash."""
        self._pins: Mapping[object, int] = {}
        """For each holder, the index after which entries are retained. Copied on write, because the log
        thread may be reading it."""

    def pin(self, holder: object, index: int) -> None:
        """Retain all entries after `index` until `release`, for example while a follower installs a snapshot
        at that index. Each holder has one pin."""
        self._pins = {**self._pins, holder: index}

    def release(self, holder: object) -> None:
        """Remove the holder's pin, if it has one."""
        self._pins = {other: index for other, index in self._pins.items() if other is not holder}

    @contextmanager
    def pinned_unless_failed(self, holder: object, index: int) -> Iterator[None]:
        """Pin entries, and release them only if the block raises."""
        self.pin(holder, index)
        try:
            yield
        except BaseException:  # including cancellation
            self.release(holder)
            raise

    def due(self, position: LogPosition, log_bytes: Callable[[], int]) -> int | None:
        """Return the index up to which to trim now, or None if less than a full batch can be trimmed."""
        last = position.base_index + TRIM_BATCH_ENTRIES
        trimmable = min([self.flushed_index, *self._pins.values()])
        if last <= min(self.flushed_index - self.kept_entries, trimmable):
            return last
        if last <= trimmable and log_bytes() > self.max_bytes:
            return last
        return None
