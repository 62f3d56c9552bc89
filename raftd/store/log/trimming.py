"""Which entries of the log may go: those that the tables have on disk, except the newest of them.

A follower that lacks entries which are gone needs a snapshot instead.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from raftd.store.limits import KEPT_ENTRIES, MAX_LOG_BYTES, TRIM_BATCH_ENTRIES
from raftd.store.log.entries import LogPosition


class Trimming:
    """The thread that writes the log reads what other threads set here."""

    def __init__(self) -> None:
        self.kept_entries = KEPT_ENTRIES
        """So many of the entries that the tables have stay, unless they are large."""
        self.flushed_index = 0
        """The entry up to which the tables are on disk. What is applied and not committed must stay: after a
        crash it is applied again."""
        self._pins: Mapping[object, int] = {}
        """By holder, the entry after which all stay. Replaced as a whole: the other thread may be reading
        it."""

    def pin(self, holder: object, index: int) -> None:
        """Keep all entries after this one until the holder releases them, for instance while a snapshot that
        goes up to it is taken up. A holder has one pin."""
        self._pins = {**self._pins, holder: index}

    def release(self, holder: object) -> None:
        """End the holder's pin, if it has one."""
        self._pins = {other: index for other, index in self._pins.items() if other is not holder}

    @contextmanager
    def pinned_unless_failed(self, holder: object, index: int) -> Iterator[None]:
        """Pin entries, and release them only if the block raises."""
        self.pin(holder, index)
        try:
            yield
        except BaseException:  # a cancelled task too
            self.release(holder)
            raise

    def due(self, position: LogPosition, log_bytes: Callable[[], int]) -> int | None:
        """Return the entry up to which the log is to be trimmed now; None if not enough may go."""
        last = position.base_index + TRIM_BATCH_ENTRIES
        may_go = min([self.flushed_index, *self._pins.values()])
        if last <= min(self.flushed_index - self.kept_entries, may_go):
            return last
        if last <= may_go and log_bytes() > MAX_LOG_BYTES:
            return last
        return None
