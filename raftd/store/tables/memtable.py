"""The memtable: one table's applied but unflushed rows, plus a cache of recently read rows.

As in an LSM tree, changes accumulate in memory and are then frozen. Another thread writes the frozen changes
to LMDB (`raftd.store.tables.immutable_memtable`) while new ones accumulate, so applying does not wait for a
flush. Rows are not encoded until then: overwriting a row costs nothing extra, and a row that is inserted and
soon deleted never reaches LMDB.
"""

from collections.abc import Sequence
from itertools import chain, repeat
from typing import Any, Final

from raftd.store.limits import MAX_CACHED_RECORDS
from raftd.store.tables.immutable_memtable import ImmutableMemtable
from raftd.store.tables.sorted_overlay import ImmutableRows, Overlays
from raftd.store.tables.unflushed_index import UnflushedIndex
from raftd.store.tables.untracked import untracked

NOT_KNOWN: Final = object()


class Memtable:
    """One table's rows in the applied state.

    `inserted` holds new rows, which LMDB lacks and which were never looked up there. `known` caches other
    rows that were read or written, with None for a missing row; `changed` is the subset that was written.
    `frozen` holds the immutable memtables that await a flush, oldest first. For any other row, LMDB has the
    current value.
    """

    __slots__ = (
        "_not_in_known",
        "_uncached_frozen_count",
        "changed",
        "crcs",
        "frozen",
        "frozen_rows",
        "index",
        "inserted",
        "known",
        "overlays",
    )

    def __init__(self) -> None:
        self.inserted: dict[bytes, Any] = {}
        self.known: dict[bytes, Any] = {}
        self.changed: dict[bytes, Any] = {}
        self.crcs: dict[bytes, int | None] = {}
        """The CRCs of the LMDB records read since the last `freeze`, for the flush thread."""
        self.frozen: list[ImmutableMemtable] = []
        self.frozen_rows: list[ImmutableRows] = []
        """The rows of `frozen`, for other threads. They cannot use `frozen` itself, because `mark_flushed`
        empties its objects."""
        self.overlays = Overlays()
        self._uncached_frozen_count = 0
        """How many of the oldest `frozen` memtables have changed rows that may be missing from `known`."""
        self._not_in_known = [self.inserted]
        """The dictionaries of unflushed rows that `known` may lack, newest first."""
        self.index: UnflushedIndex | None = None
        """Created at the first range read after a flush, so that a workload of only writes does not pay for
        it."""

    @property
    def changed_rows(self) -> int:
        """The number of rows that were changed since the last `freeze`."""
        return len(self.inserted) + len(self.changed)

    def value(self, key: bytes) -> Any:
        """Return the row's value, None if the row does not exist, or NOT_KNOWN if it must be read from
        LMDB."""
        value = self.known.get(key, NOT_KNOWN)
        if value is NOT_KNOWN:
            for rows in self._not_in_known:
                if key in rows:
                    return rows[key]
        return value

    def values(self, keys: Sequence[bytes]) -> list[Any]:
        """Like `value`, for many keys."""
        values = list(map(self.known.get, keys, repeat(NOT_KNOWN)))
        for rows in self._not_in_known:
            if NOT_KNOWN not in values:
                break
            if rows and not rows.keys().isdisjoint(keys):
                values = [
                    rows.get(key, NOT_KNOWN) if value is NOT_KNOWN else value
                    for key, value in zip(keys, values, strict=True)
                ]
        return values

    def insert(self, key: bytes, value: Any) -> None:
        """Add a row that does not exist, and that `known` does not list as missing."""
        self.inserted[key] = value
        if self.index is not None:
            self.index.pending.append(key)

    def insert_all(self, rows: dict[bytes, Any]) -> None:
        self.inserted.update(rows)
        untracked(self.inserted)
        if self.index is not None:
            self.index.pending.extend(rows)

    def drop_inserted(self, key: bytes) -> None:
        """Remove a row from `inserted`."""
        del self.inserted[key]
        if self.index is not None:
            self.index.pending.append(key)

    def change(self, key: bytes, value: Any) -> None:
        """Change a row that is not in `inserted`; None deletes it."""
        if self.index is not None and (value is None or self.known.get(key) is None):
            self.index.pending.append(key)
        self.known[key] = self.changed[key] = value

    def change_all(self, rows: dict[bytes, Any]) -> None:
        """Write rows that are not in `inserted`."""
        if self.index is not None:
            known = self.known
            self.index.pending += [key for key in rows if known.get(key) is None]
        self._update(rows)

    def delete_all(self, rows: dict[bytes, None]) -> None:
        """Delete existing rows, whether or not they are in `inserted`."""
        if self.index is not None:
            self.index.deletions += rows
        # A row that was inserted since the last freeze has not reached LMDB, so it needs no deletion there.
        for key in self.inserted.keys() & rows.keys():
            if key not in self.known:
                del self.inserted[key], rows[key]
        self._update(rows)

    def _update(self, rows: dict[bytes, Any]) -> None:
        self.known.update(rows)
        self.changed.update(rows)
        for grown in (self.known, self.changed, self.crcs):
            untracked(grown)

    def start_index(self) -> UnflushedIndex:
        """Create the index, with all unflushed rows pending."""
        parts = [*chain.from_iterable(self.frozen_rows), self.inserted, self.changed]
        self.index = UnflushedIndex(list(chain.from_iterable(parts)))
        return self.index

    def freeze(self, forget: bool = False) -> ImmutableMemtable:
        """Return all changes since the last call as an immutable memtable. With `forget`, also clear the
        cache `known`, so that it does not fill with rows that are unlikely to be read."""
        frozen = ImmutableMemtable(untracked(self.inserted), untracked(self.changed), untracked(self.crcs))
        self.frozen.append(frozen)
        self.frozen_rows.append((self.inserted, self.changed))
        self.inserted, self.changed, self.crcs = {}, {}, {}
        if forget:
            self.known, self._uncached_frozen_count = {}, len(self.frozen)
        self._rebuild_not_in_known()
        return frozen

    def mark_flushed(self, frozen: ImmutableMemtable) -> None:
        """Drop the oldest immutable memtable, which has been flushed."""
        assert self.frozen[0] is frozen
        del self.frozen[0], self.frozen_rows[0]
        self.overlays, self.index = Overlays(), None
        self._uncached_frozen_count = max(0, self._uncached_frozen_count - 1)
        self._rebuild_not_in_known()
        unflushed = [*[later.changed for later in self.frozen], self.changed]
        for key in frozen.large:
            if not any(key in rows for rows in unflushed):
                self.known.pop(key, None)
        frozen.clear()

    def trim(self) -> None:
        """If the cache is too large, evict the rows that can be read again."""
        if max(len(self.known), len(self.crcs)) > MAX_CACHED_RECORDS + len(self.changed):
            self.known, self._uncached_frozen_count = self.changed.copy(), len(self.frozen)
            self.crcs = {key: crc for key, crc in self.crcs.items() if key in self.changed}
            self._rebuild_not_in_known()

    def _rebuild_not_in_known(self) -> None:
        frozen_rows: list[dict[bytes, Any]] = []
        for number, frozen in enumerate(self.frozen):
            frozen_rows.append(frozen.inserted)
            if number < self._uncached_frozen_count:
                frozen_rows.append(frozen.changed)
        self._not_in_known = [self.inserted, *filter(None, reversed(frozen_rows))]
