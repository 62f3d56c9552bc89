"""The sorted keys that one table has gained and lost since its last flush.

A memtable is a hash table, which finds single rows. With this index, a range is the flushed rows, minus the
deleted ones, plus the created ones, and its cost does not depend on how many other rows are unflushed.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final

from sortedcontainers import SortedList

from raftd.store.limits import INDEXED_AT_ONCE, ROWS_PER_BATCH, SORT_CHUNK_KEYS, SORTED_RUN_KEYS_MIN

_HALF_OPEN: Final = (True, False)


class UnflushedIndex:
    """One table's created and deleted keys. The memtable only appends to `pending`. Before a range is read,
    the pending keys are passed to `update`, which looks them up. After a bulk load that would take long, so a
    large backlog is only sorted (`sort_pending`), and a reader takes just the keys in its range.

    Invariant, for each key that is not in `pending`, `deletions` or `_runs`: the key is in `_created` if its
    row exists now but not in LMDB, and in `_deleted` if its row exists only in LMDB. `_is_flushed` has the
    keys of both lists.
    """

    def __init__(self, pending: list[bytes]) -> None:
        self.pending = pending
        """Keys that may have been created or deleted since the last `update`."""
        self.deletions: list[bytes] = []
        """Further pending keys, which were deleted in bulk. Only a count needs to process them."""
        self._runs: list[list[bytes]] = []
        """Further pending keys, in sorted runs."""
        self._created = SortedList()
        self._deleted = SortedList()
        self._is_flushed: dict[bytes, bool] = {}
        self.has_created = False

    def include_deletions(self) -> None:
        if self.deletions:
            self.pending += self.deletions
            self.deletions = []

    def sort_pending(self, end: bytes | None) -> int:
        """Move pending keys into a sorted run, before a range up to `end` is read. Return the number of keys
        moved.

        Sorting pays if there are many pending keys, or if they all lie beyond the range, as new versions do
        while a compaction reads old ones.
        """
        if len(self.pending) >= SORTED_RUN_KEYS_MIN:
            run = sorted(self.pending[-SORT_CHUNK_KEYS:])
            del self.pending[-SORT_CHUNK_KEYS:]
            self._runs.append(run)
            return len(run)
        if not self.pending or end is None:
            return 0
        first = min(self.pending)
        if first < end or (self._runs and first < self._runs[-1][-1]):
            return 0
        run, self.pending = sorted(self.pending), []
        if self._runs:
            self._runs[-1] += run  # every read searches each run, so there must be few
        else:
            self._runs.append(run)
        return len(run)

    def take_stale(self, start: bytes, end: bytes | None) -> list[bytes]:
        """Remove and return some of the keys that `update` needs before this range can be read."""
        keys = self.pending[-INDEXED_AT_ONCE:]
        if keys:
            del self.pending[-INDEXED_AT_ONCE:]
            return keys
        for run in self._runs:
            first = bisect_left(run, start)
            last = len(run) if end is None else bisect_left(run, end, first)
            last = min(last, first + INDEXED_AT_ONCE - len(keys))
            if first < last:
                keys += run[first:last]
                del run[first:last]
        if keys:
            self._runs = [run for run in self._runs if run]
        return keys

    def update(
        self,
        keys: Sequence[bytes],
        existing: Sequence[bool],
        missing_in_lmdb: Callable[[list[bytes]], list[bytes]],
    ) -> None:
        """Record which of these distinct, sorted keys exist now."""
        unlisted: dict[bytes, bool] = {}
        for key, exists in zip(keys, existing, strict=True):
            is_flushed = self._is_flushed.get(key)
            if is_flushed is None:
                unlisted[key] = exists
            elif is_flushed == exists:
                del self._is_flushed[key]
                (self._deleted if is_flushed else self._created).remove(key)
        missing = set(missing_in_lmdb(list(unlisted)))
        for key, exists in unlisted.items():
            # The row differs from LMDB if it exists only in memory, or only in LMDB.
            if exists == (key in missing):
                self._is_flushed[key] = not exists
                (self._created if exists else self._deleted).add(key)
        self.has_created = len(self._created) > 0

    def created_between(self, start: bytes, end: bytes | None, reverse: bool) -> Iterator[list[bytes]]:
        """Yield the created keys with start ≤ key < end, in batches. The index may be updated meanwhile."""
        while self.has_created:
            keys = list(islice(self._created.irange(start, end, _HALF_OPEN, reverse), ROWS_PER_BATCH))
            if keys:
                yield keys
            if len(keys) < ROWS_PER_BATCH:
                return
            if reverse:
                end = keys[-1]
            else:
                start = keys[-1] + b"\0"

    def growth_between(self, start: bytes, end: bytes | None) -> int:
        """Return by how many rows the unflushed changes make a range larger than it is in LMDB."""
        return _count(self._created, start, end) - _count(self._deleted, start, end)


def _count(keys: SortedList, start: bytes, end: bytes | None) -> int:
    if not keys:
        return 0
    count: int = (len(keys) if end is None else keys.bisect_left(end)) - keys.bisect_left(start)
    return max(0, count)
