"""The memtable: one table's applied but unflushed rows, plus a cache of recently read rows.

As in an LSM tree, changes accumulate in memory and are then frozen. Another thread writes the frozen changes
to LMDB (`raftd.store.tables.immutable_memtable`) while new ones accumulate, so applying does not wait for a
flush. Rows are not encoded until then: overwriting a row costs nothing extra, and a row that is inserted and
soon deleted never reaches LMDB.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from itertools import chain, islice, repeat
from typing import Any, Final

from raftd.shared.bulk import in_batches
from raftd.store.limits import (
    MAX_CACHED_RECORDS,
    MAX_INSERTED_IN_ORDER,
    MAX_UNSORTED_SCANS,
    SORT_CHUNK_KEYS,
)
from raftd.store.tables.immutable_memtable import ImmutableMemtable, sorted_keys
from raftd.store.tables.sorted_overlay import ImmutableRows, Overlays

NOT_KNOWN: Final = object()


class Memtable:
    """One table's rows as the apply thread sees them.

    `inserted` holds new rows, which LMDB lacks and which were never looked up there. `known` caches other
    rows that were read or written, with None for a missing row; `changed` is the subset that was written.
    `frozen` holds the immutable memtables that await a flush, oldest first. Any row in none of these is
    current in LMDB.
    """

    __slots__ = (
        "_left_out",
        "_order",
        "_ordered",
        "_uncached",
        "_unsorted_scans",
        "changed",
        "crcs",
        "frozen",
        "frozen_rows",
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
        """The rows of `frozen`, for other threads, because `mark_flushed` empties the objects in `frozen`."""
        self.overlays = Overlays()
        self._uncached = 0
        """How many of the oldest `frozen` memtables have changed rows that may be missing from `known`."""
        self._order: list[bytes] | None = None
        """The sorted keys of the unflushed rows, built on demand. Deleted rows are left out: compaction
        deletes as many rows as are created, and sorting them in would dominate the cost."""
        self._left_out: set[bytes] = set()
        """The deleted keys of `changed` that were left out of `_order`."""
        self._unsorted_scans = 0
        """The number of range lookups served without `_order`."""
        self._ordered = (0, 0)
        """How many keys of `inserted` and of `changed` are covered by `_order`."""

    @property
    def changed_rows(self) -> int:
        """The number of rows that were changed since the last `freeze`."""
        return len(self.inserted) + len(self.changed)

    def value(self, key: bytes) -> Any:
        """Return the row's value, None if the row does not exist, or NOT_KNOWN if it must be read from
        LMDB."""
        value = self.known.get(key, NOT_KNOWN)
        if value is NOT_KNOWN:
            for rows in self._not_known():
                if key in rows:
                    return rows[key]
        return value

    def values(self, keys: Sequence[bytes]) -> list[Any]:
        """Like `value`, for many keys."""
        values = list(map(self.known.get, keys, repeat(NOT_KNOWN)))
        for rows in self._not_known():
            if NOT_KNOWN not in values:
                break
            if rows and not rows.keys().isdisjoint(keys):
                values = [
                    rows.get(key, NOT_KNOWN) if value is NOT_KNOWN else value
                    for key, value in zip(keys, values, strict=True)
                ]
        return values

    def _not_known(self) -> Iterator[dict[bytes, Any]]:
        """Yield the dictionaries of unflushed rows that `known` may lack, newest first."""
        yield self.inserted
        for number in range(len(self.frozen) - 1, -1, -1):
            if number < self._uncached:
                yield self.frozen[number].changed
            yield self.frozen[number].inserted

    def change(self, key: bytes, value: Any) -> None:
        """Change a row that is not in `inserted`; None deletes it."""
        self.known[key] = self.changed[key] = value
        if value is not None and self._order is not None and key in self._left_out:
            insort(self._order, key)

    def change_all(self, rows: dict[bytes, Any]) -> None:
        self.known.update(rows)
        self.changed.update(rows)
        if not self._left_out.isdisjoint(rows):
            self._order = None

    @property
    def has_changed_rows(self) -> bool:
        """True if any flushed row may have been changed or deleted since."""
        return bool(self.changed) or any(it.changed for it in self.frozen)

    def drop_inserted(self, key: bytes) -> None:
        """Remove a row from `inserted`. Its key stays in `_order`, which a compaction would otherwise rebuild
        for each row."""
        del self.inserted[key]
        inserted, changed = self._ordered
        self._ordered = max(0, inserted - 1), changed

    def keys_between(self, start: bytes, end: bytes | None) -> Sequence[bytes]:
        """Return the sorted keys of the unflushed rows in a range. The result may contain duplicates and rows
        deleted since, and may omit deletions of flushed rows."""
        if self._order is None and self._unsorted_scans < MAX_UNSORTED_SCANS:
            self._unsorted_scans += 1
            found = self.unflushed_keys(start, end)
            if len(found) <= SORT_CHUNK_KEYS:
                return sorted(found)
        order = self._in_order()
        return order[bisect_left(order, start) : len(order) if end is None else bisect_left(order, end)]

    def unflushed_keys(self, start: bytes, end: bytes | None) -> dict[bytes, None]:
        """Return the keys of all rows in a range that may have been created, changed or deleted since the
        last flush."""
        tables = [self.inserted, *(frozen.inserted for frozen in self.frozen), *self.changes()]
        found: dict[bytes, None] = {}
        for keys in in_batches(chain.from_iterable(tables), SORT_CHUNK_KEYS):
            found.update({key: None for key in keys if start <= key and (end is None or key < end)})
        return found

    def freeze(self, forget: bool = False) -> ImmutableMemtable:
        """Return all changes since the last call as an immutable memtable. With `forget`, also clear the
        cache `known`, so that it does not fill with rows that are unlikely to be read."""
        if self._order is not None and self.changed_rows - sum(self._ordered) <= SORT_CHUNK_KEYS:
            self._in_order()
        else:
            self._order = None
        self._ordered = (0, 0)
        self._left_out = set()
        frozen = ImmutableMemtable(self.inserted, self.changed, self.crcs)
        self.frozen.append(frozen)
        self.frozen_rows.append((self.inserted, self.changed))
        self.inserted, self.changed, self.crcs = {}, {}, {}
        if forget:
            self.known, self._uncached = {}, len(self.frozen)
        return frozen

    def mark_flushed(self, frozen: ImmutableMemtable) -> None:
        """Drop the oldest immutable memtable, which has been flushed."""
        assert self.frozen[0] is frozen
        del self.frozen[0], self.frozen_rows[0]
        self.overlays = Overlays()
        self._uncached = max(0, self._uncached - 1)
        self._order = None
        self._unsorted_scans = 0
        for key in frozen.large:
            if not any(key in rows for rows in self.changes()):
                self.known.pop(key, None)
        frozen.clear()

    def trim(self) -> None:
        """If the cache is too large, evict the rows that can be read again."""
        if max(len(self.known), len(self.crcs)) > MAX_CACHED_RECORDS + len(self.changed):
            self.known, self._uncached = self.changed.copy(), len(self.frozen)
            self.crcs = {key: crc for key, crc in self.crcs.items() if key in self.changed}

    def changes(self) -> list[dict[bytes, Any]]:
        """Return the dictionaries of unflushed changes that may overwrite or delete flushed rows."""
        return [rows for rows in (*(frozen.changed for frozen in self.frozen), self.changed) if rows]

    def _in_order(self) -> list[bytes]:
        if self._order is None:
            live: dict[bytes, Any] = {}
            for frozen in self.frozen:
                changed_rows = chain(frozen.inserted.items(), frozen.changed.items())
                for rows in in_batches(changed_rows, SORT_CHUNK_KEYS):
                    live.update({key: None for key, value in rows if value is not None})
            self._order = sorted_keys(live)
            self._ordered = (0, 0)
            self._left_out = set()
        # Dictionaries keep insertion order, so the new keys are the last ones.
        inserted, changed = self._ordered
        new = list(islice(reversed(self.inserted), len(self.inserted) - inserted))
        for key in islice(reversed(self.changed), len(self.changed) - changed):
            if self.changed[key] is None:
                self._left_out.add(key)
            else:
                new.append(key)
        self._ordered = len(self.inserted), len(self.changed)
        new = sorted_keys(new)
        if not self._order or not new or self._order[-1] < new[0]:
            self._order += new  # the table grows at its end
        elif len(new) > MAX_INSERTED_IN_ORDER:
            self._order += new
            self._order.sort()
        else:
            for key in new:
                insort(self._order, key)
        return self._order
