"""The rows of one table that the apply thread has changed and LMDB has not committed yet, and rows that it
has read lately.

The name is that of LSM trees: changes gather in memory, are frozen, and another thread gives them to LMDB
(`raftd.store.tables.immutable_memtable`) while new ones gather. So applying never waits for a commit. Rows
stay plain values until then: a row that is changed again soon costs nothing more, one that is inserted and
soon removed nothing at all.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from itertools import islice, repeat
from typing import Any, Final

from raftd.store.limits import (
    MAX_CACHED_RECORDS,
    MAX_INSERTED_IN_ORDER,
    MAX_UNSORTED_SCANS,
    SORT_CHUNK_KEYS,
)
from raftd.store.tables.immutable_memtable import ImmutableMemtable
from raftd.store.tables.sorted_overlay import ImmutableRows, Overlays

NOT_KNOWN: Final = object()


class Memtable:
    """One table's rows as the apply thread sees them.

    `inserted` holds new rows, which LMDB lacks and nobody has looked for. `known` holds other rows that were
    read or written, None for one that does not exist; `changed` repeats those that were changed. `frozen` are
    the rows that were handed over and are not committed, the oldest first. All of these are kept, so that the
    remaining rows can be read from the last commit.
    """

    __slots__ = (
        "_forgotten",
        "_left_out",
        "_looks",
        "_order",
        "_ordered",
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
        """CRCs of LMDB's records of rows that were read since the last `freeze`, for the thread that writes
        them."""
        self.frozen: list[ImmutableMemtable] = []
        self.frozen_rows: list[ImmutableRows] = []
        """The same for other threads: `mark_flushed` empties the objects in `frozen`."""
        self.overlays = Overlays()
        self._forgotten = 0
        """So many of `frozen`, from the oldest on, have changed rows that `known` may lack."""
        self._order: list[bytes] | None = None
        """The keys of uncommitted rows in order, once somebody has asked for them. Deleted ones are left out:
        a compaction deletes as many rows as there are new ones, and to sort them in would cost more than all
        else."""
        self._left_out: set[bytes] = set()
        """Those of `changed`."""
        self._looks = 0
        """So often somebody has looked for keys without it."""
        self._ordered = (0, 0)
        """The numbers of keys of `inserted` and of `changed` that are in `_order`."""

    @property
    def changed_rows(self) -> int:
        """The number of rows that were changed since the last `freeze`."""
        return len(self.inserted) + len(self.changed)

    def value(self, key: bytes) -> Any:
        """Return the row's value. None: there is no such row. NOT_KNOWN: the last commit has the right
        value."""
        value = self.known.get(key, NOT_KNOWN)
        if value is NOT_KNOWN:
            for rows in self._not_known():
                if key in rows:
                    return rows[key]
        return value

    def values(self, keys: Sequence[bytes]) -> list[Any]:
        """Return `value` of each key."""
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
        """Yield the uncommitted rows that `known` may lack, the newest first."""
        yield self.inserted
        for number in range(len(self.frozen) - 1, -1, -1):
            if number < self._forgotten:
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
        """True if a row of the last commit may have another value now."""
        return bool(self.changed) or any(it.changed for it in self.frozen)

    def drop_inserted(self, key: bytes) -> None:
        """The key stays in the order, which a compaction would otherwise have to make anew for each row."""
        del self.inserted[key]
        inserted, changed = self._ordered
        self._ordered = max(0, inserted - 1), changed

    def keys_between(self, start: bytes, end: bytes | None) -> Sequence[bytes]:
        """Return the keys of uncommitted rows in order. Some may be there twice, or may have been deleted
        again; those of deleted rows of the last commit may be missing."""
        if self._order is None and self._looks < MAX_UNSORTED_SCANS:
            self._looks += 1
            found = self.unflushed_keys(start, end)
            if len(found) <= SORT_CHUNK_KEYS:
                return sorted(found)
        order = self._in_order()
        return order[bisect_left(order, start) : len(order) if end is None else bisect_left(order, end)]

    def unflushed_keys(self, start: bytes, end: bytes | None) -> set[bytes]:
        """Return the keys of all rows between these two that may have come, gone or changed since the last
        commit."""
        tables = [self.inserted, *(frozen.inserted for frozen in self.frozen), *self.changes()]
        return {key for rows in tables for key in rows if start <= key and (end is None or key < end)}

    def freeze(self, forget: bool = False) -> ImmutableMemtable:
        """Return all changes since the last call. With `forget` their rows are no longer remembered, only
        found: `known` does not grow with what few will ask for."""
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
            self.known, self._forgotten = {}, len(self.frozen)
        return frozen

    def mark_flushed(self, frozen: ImmutableMemtable) -> None:
        """Note that the oldest of `frozen` is committed."""
        assert self.frozen[0] is frozen
        del self.frozen[0], self.frozen_rows[0]
        self.overlays = Overlays()
        self._forgotten = max(0, self._forgotten - 1)
        self._order = None
        self._looks = 0
        for key in frozen.large:
            if not any(key in rows for rows in self.changes()):
                self.known.pop(key, None)
        frozen.clear()

    def trim(self) -> None:
        """Forget rows that can be read again, if there are many."""
        if max(len(self.known), len(self.crcs)) > MAX_CACHED_RECORDS + len(self.changed):
            self.known, self._forgotten = self.changed.copy(), len(self.frozen)
            self.crcs = {key: crc for key, crc in self.crcs.items() if key in self.changed}

    def changes(self) -> list[dict[bytes, Any]]:
        """Return the rows of the last commit that may have other values now."""
        return [rows for rows in (*(frozen.changed for frozen in self.frozen), self.changed) if rows]

    def _in_order(self) -> list[bytes]:
        if self._order is None:
            there = {key for it in self.frozen for key, value in it.changed.items() if value is not None}
            self._order = sorted(there.union(*(it.inserted for it in self.frozen)))
            self._ordered = (0, 0)
            self._left_out = set()
        # New keys are the last ones of a dictionary.
        inserted, changed = self._ordered
        new = list(islice(reversed(self.inserted), len(self.inserted) - inserted))
        for key in islice(reversed(self.changed), len(self.changed) - changed):
            if self.changed[key] is None:
                self._left_out.add(key)
            else:
                new.append(key)
        self._ordered = len(self.inserted), len(self.changed)
        new.sort()
        if not self._order or not new or self._order[-1] < new[0]:
            self._order += new  # a table that grows at its end
        elif len(new) > MAX_INSERTED_IN_ORDER:
            self._order += new
            self._order.sort()
        else:
            for key in new:
                insort(self._order, key)
        return self._order
