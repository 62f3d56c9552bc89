"""Transactions on the state machine's tables: many short readers and one writer.

All implement the protocols of `raftd.kv.schema.tables`. The store's own tables (`meta`, `log`) have their own
encoding and are read raw, with `get_record` and `scan_records`.
"""

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import compress, filterfalse, islice, repeat, takewhile
from operator import is_, itemgetter
from typing import Any, Self

import lmdb

from raftd.kv.schema.tables import COUNTED, MAX_KEY_BYTES, ROWS_IN_COLUMNS, in_columns, next_rows
from raftd.shared.bulk import in_batches
from raftd.store.files.environment import META, Environment
from raftd.store.limits import (
    FIRST_DECODE_ROWS,
    MAX_CACHED_RECORD_BYTES,
    MAX_DECODE_BYTES,
    MAX_DECODE_ROWS,
    MAX_ROWS_PER_BLOCK,
    ROWS_PER_PART,
)
from raftd.store.meta.persistent_state import STATE_KEY, applied_index_of
from raftd.store.tables.block_cache import Block
from raftd.store.tables.immutable_memtable import TableChanges
from raftd.store.tables.memtable import NOT_KNOWN, Memtable
from raftd.store.tables.row_counts import bounds_around, count_between, count_by_one, starts_between
from raftd.store.tables.row_encoding import columns, crc_of, decode_row, decode_rows, decode_rows_with_crcs
from raftd.store.tables.sorted_overlay import Overlay


class _Tables:
    """The base of all transactions: reads of the flushed rows."""

    __slots__ = ("_environment", "_get", "_handles", "lmdb")

    def __init__(self, environment: Environment) -> None:
        self.lmdb: lmdb.Transaction[bytes] = environment.lmdb.begin()
        self._environment = environment
        self._handles = environment.handles
        self._get = self.lmdb.get

    def close(self) -> None:
        self.lmdb.abort()

    def get(self, table: str, key: bytes) -> Any:
        """Raises CorruptRecord."""
        record = self.get_record(table, key)
        return None if record is None else decode_row(table, key, record)

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        """Raises CorruptRecord."""
        with self.lmdb.cursor(self._handles[table]) as cursor:
            found = cursor.getmulti(keys)
        values = decode_rows(table, *columns(found))
        if len(found) == len(keys):
            return values
        by_key = dict(zip(columns(found)[0], values, strict=True))
        return list(map(by_key.get, keys))

    def scan(
        self, table: str, start: bytes, end: bytes | None = None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        """Raises CorruptRecord."""
        for keys, values in self._columns(table, start, end, reverse):
            yield from zip(keys, values, strict=True)

    def _columns(
        self, table: str, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        """Yield batches of rows as (keys, values). Raises CorruptRecord."""
        with self.lmdb.cursor(self._handles[table]) as cursor:
            if not _seek_first(cursor, start, end, reverse):
                return
            if not reverse and end is not None:
                # A node of the key trie (`raftd.kv.schema.key_encoding`) often has a single row.
                key, record = cursor.item()
                if key >= end:
                    return
                if not cursor.next() or cursor.key() >= end:
                    yield (key,), (decode_row(table, key, record),)
                    return
                cursor.prev()
            records = cursor.iterprev() if reverse else cursor.iternext()
            batch_size = FIRST_DECODE_ROWS if table in COUNTED else 1
            while rows := list(islice(records, batch_size)):
                keys, found = columns(rows)
                if reverse and keys[-1] < start:
                    keys = keys[: len(keys) - bisect_left(keys[::-1], start)]
                elif not reverse and end is not None and keys[-1] >= end:
                    keys = keys[: bisect_left(keys, end)]
                if keys:
                    yield keys, decode_rows(table, keys, found[: len(keys)])
                if len(keys) < len(found):
                    return
                row_bytes = sum(map(len, found)) // len(found) + 1
                batch_size = min(4 * batch_size, MAX_DECODE_ROWS, MAX_DECODE_BYTES // row_bytes + 1)

    def count(self, table: str) -> int:
        """Return the number of records in the table."""
        entries: int = self.lmdb.stat(self._handles[table])["entries"]
        return entries

    def _count_flushed(self, table: str, start: bytes, end: bytes | None) -> int:
        """Count the flushed rows in a range, using the table's blocks if it has any."""
        block_table = self._environment.blocks.get(table)
        with self.lmdb.cursor(self._handles[table]) as rows:
            if block_table is None:
                return count_by_one(rows, start, end)
            with self.lmdb.cursor(block_table) as blocks:
                return count_between(rows, blocks, start, end)

    def get_record(self, table: str, key: bytes) -> bytes | None:
        try:
            return self._get(key, None, self._handles[table])
        except lmdb.BadValsizeError:
            raise AssertionError(_bad_key(table, key)) from None

    def scan_records(
        self, table: str, start: bytes, end: bytes | None = None, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        with self.lmdb.cursor(self._handles[table]) as cursor:
            if _seek_first(cursor, start, end, reverse):
                rows = cursor.iterprev() if reverse else cursor.iternext()
                yield from takewhile(lambda row: start <= row[0] and (end is None or row[0] < end), rows)


class _Snapshot(_Tables):
    """Reads of the flushed rows through the block cache. All methods may raise CorruptRecord."""

    __slots__ = ()

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        if table not in COUNTED:
            return super().get_all(table, keys)
        cache = self._environment.block_cache(table, self.lmdb.id())
        values = list(map(cache.rows.get, keys))
        if unknown := [key for key, value in zip(keys, values, strict=True) if value is None]:
            rows = dict(zip(unknown, super().get_all(table, unknown), strict=True))
            cache.rows.update(rows)
            cache.evict()
            values = list(map(rows.get, keys, values))
        return values

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        at: bytes | None = start
        while at is not None:
            block = self._block_of(table, at)
            if block is None:
                yield from self._columns(table, at, end)
                return
            first, past = block.rows_before(at), block.rows_before(end)
            if first < past:
                yield block.keys[first:past], block.values[first:past]
            at = block.next_start(end)

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        block = self._block_of(table, start)
        if block is None:
            return self._count_flushed(table, start, end)
        count = max(0, block.rows_before(end) - block.rows_before(start))
        next_start = block.next_start(end)
        if next_start is None:
            return count
        cache = self._environment.block_cache(table, self.lmdb.id())
        remaining = cache.counts.get((next_start, end))
        if remaining is None:
            remaining = cache.counts[next_start, end] = self._count_flushed(table, next_start, end)
            cache.evict()
        return count + remaining

    def block_starts(self, table: str, start: bytes, end: bytes | None) -> Sequence[bytes]:
        with self.lmdb.cursor(self._environment.blocks[table]) as blocks:
            return starts_between(blocks, start, end)

    def _block_of(self, table: str, key: bytes) -> Block | None:
        """Return the block that contains a key, or None if the table has no blocks."""
        block_table = self._environment.blocks.get(table)
        if block_table is None:
            return None
        cache = self._environment.block_cache(table, self.lmdb.id())
        # A scan continues at a block's first key, so try the cache first: any LMDB call releases the GIL.
        if (known := cache.blocks.get(key)) is not None:
            return known
        with self.lmdb.cursor(block_table) as blocks:
            bounds = bounds_around(blocks, key)
        if bounds is None:
            return None
        start, end = bounds
        block = cache.blocks.get(start)
        if block is None:
            keys, values = next_rows(self._columns(table, start, end), sys.maxsize)
            block = cache.blocks[start] = Block(keys, values, end)
            cache.evict()
        return block


class ReadTransaction(_Snapshot):
    """A snapshot of the flushed tables. Hold it briefly, because it keeps LMDB from reusing pages.

    It is a context manager, created by `Store.read()`, for use by the thread that entered it.
    """

    __slots__ = ()

    def count_in_blocks(self, table: str) -> int:
        """Return the sum of the row counts in a counted table's blocks. Raises CorruptRecord."""
        return self._count_flushed(table, b"", None)

    @property
    def applied_index(self) -> int:
        """The index of the last entry included in this snapshot."""
        return applied_index_of(self.get_record(META, STATE_KEY))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.lmdb.abort()


class AppliedView(_Snapshot):
    """A snapshot of the tables that includes all applied entries, flushed or not. One thread at a time may
    read it, and it must be closed. All methods may raise CorruptRecord."""

    __slots__ = ("_frozen", "_made", "_overlays")

    def __init__(self, environment: Environment, memtables: Mapping[str, Memtable]) -> None:
        """All changes in the memtables must have been frozen."""
        super().__init__(environment)
        self._frozen = {table: memtable.frozen_rows[:] for table, memtable in memtables.items()}
        self._overlays = {table: memtable.overlays for table, memtable in memtables.items()}
        self._made: dict[str, Overlay] = {}

    def close(self) -> None:
        while self._made:
            table, overlay = self._made.popitem()
            self._overlays[table].release(overlay)
        super().close()

    def _overlay(self, table: str) -> Overlay:
        if table not in self._made:
            missing = partial(self._missing_in_lmdb, table)
            self._made[table] = self._overlays[table].take(self._frozen[table], self.lmdb.id(), missing)
        return self._made[table]

    def _missing_in_lmdb(self, table: str, keys: list[bytes]) -> list[bytes]:
        """Return those of the sorted keys that LMDB does not have."""
        with self.lmdb.cursor(self._handles[table]) as cursor:
            if not keys or not cursor.set_range(keys[0]):
                return keys  # the table grows at its end
            return list(filterfalse(cursor.set_key, keys))

    def get(self, table: str, key: bytes) -> Any:
        rows = self._overlay(table).rows
        return rows[key] if key in rows else super().get(table, key)

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        rows = self._overlay(table).rows
        others = list(filterfalse(rows.__contains__, keys))
        flushed = dict(zip(others, super().get_all(table, others), strict=True))
        return list(map(rows.get, keys, map(flushed.get, keys)))

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        return super().count_between(table, start, end) + self._overlay(table).growth_between(start, end)

    def scan(
        self, table: str, start: bytes, end: bytes | None = None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        overlay, flushed = self._overlay(table), super().scan(table, start, end, reverse)
        return _with_unflushed(flushed, overlay.keys_between(start, end), overlay.rows.get, reverse)

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        overlay, flushed = self._overlay(table), super().scan_columns(table, start, end)
        return _overlaid(flushed, overlay.keys_between(start, end), overlay)


class WriteTransaction(_Tables):
    """The apply thread's view of the tables, including all applied entries.

    Changes are frozen (`freeze`), written and flushed by `Store` on any thread, and then dropped from memory
    (`mark_flushed`). New changes can be made in the meantime.
    """

    __slots__ = ("_handed_over", "changes", "hand_over", "memtables")

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.memtables = {table: Memtable() for table in environment.tables}
        self.changes = 0
        """An upper bound on the number of changed rows that are not frozen yet."""
        self._handed_over = 0
        """The value of `changes` when the entry began, or when its last part was handed over."""
        self.hand_over: Callable[[TableChanges], None] | None = None
        """Receives changes that are frozen ahead of the next flush."""

    def get(self, table: str, key: bytes) -> Any:
        """Raises CorruptRecord."""
        memtable = self.memtables[table]
        value = memtable.value(key)
        if value is NOT_KNOWN:
            assert 0 < len(key) <= MAX_KEY_BYTES, _bad_key(table, key)
            record = self.get_record(table, key)
            value = None if record is None else decode_row(table, key, record)
            if record is None or len(record) <= MAX_CACHED_RECORD_BYTES:
                memtable.known[key] = value
                memtable.crcs[key] = None if record is None else crc_of(record)
        return value

    def scan(
        self, table: str, start: bytes, end: bytes | None = None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        """Raises CorruptRecord."""
        memtable = self.memtables[table]
        flushed = super().scan(table, start, end, reverse)
        return _merged(flushed, memtable, memtable.keys_between(start, end), reverse)

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        """Raises CorruptRecord."""
        memtable = self.memtables[table]
        # From here on, the caller changes only rows that it has already received.
        unflushed, changes, merged = memtable.keys_between(start, end), memtable.changes(), 0
        for keys, values in self._columns(table, start, end):
            up_to = bisect_right(unflushed, keys[-1], merged)
            if up_to == merged and all(rows.keys().isdisjoint(keys) for rows in changes):
                yield keys, values
            else:
                rows = _merged(zip(keys, values, strict=True), memtable, unflushed[merged:up_to])
                yield from in_columns(rows)
            merged = up_to
        yield from in_columns(_merged(iter(()), memtable, unflushed[merged:]))

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        """Raises CorruptRecord."""
        few = sum(1 for _ in islice(self.scan(table, start, end), MAX_ROWS_PER_BLOCK))
        return few if few < MAX_ROWS_PER_BLOCK else self._count_many(table, start, end)

    def _count_many(self, table: str, start: bytes, end: bytes | None) -> int:
        """Count the flushed rows, then adjust for the rows created and deleted since."""
        memtable = self.memtables[table]
        count = self._count_flushed(table, start, end)
        with self.lmdb.cursor(self._handles[table]) as rows:
            for changed in in_batches(memtable.unflushed_keys(start, end), ROWS_IN_COLUMNS):
                count += sum(value is not None for value in memtable.values(changed))
                count -= len(rows.getmulti(changed))
        return count

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        memtable = self.memtables[table]
        values = memtable.values(keys)
        if NOT_KNOWN not in values:
            return values
        not_known = list(dict.fromkeys(compress(keys, map(is_, values, repeat(NOT_KNOWN)))))
        found, records = self._flushed_records(table, not_known)
        read, crcs = decode_rows_with_crcs(table, found, records)
        rows = dict(zip(found, read, strict=True))
        # Missing rows are not cached, because they are usually inserted next.
        if max(map(len, records), default=0) <= MAX_CACHED_RECORD_BYTES:
            memtable.known.update(rows)
            memtable.crcs.update(zip(found, crcs, strict=True))
        return [None if it is NOT_KNOWN else it for it in map(rows.get, keys, values)]

    def _flushed_records(self, table: str, keys: Sequence[bytes]) -> tuple[Sequence[bytes], Sequence[bytes]]:
        """Return the keys that exist in LMDB, and their records."""
        handle = self._handles[table]
        with self.lmdb.cursor(handle) as cursor:
            # New keys often arrive in order, and keys beyond the last row need no lookup.
            if not cursor.last() or bytes(cursor.key()) < min(keys):
                return (), ()
        records = list(map(self._get, keys, repeat(None), repeat(handle)))
        return list(compress(keys, records)), list(filter(None, records))

    def view(self) -> AppliedView:
        """Return a snapshot of the current state, for use by another thread."""
        assert self.hand_over is not None
        if self.changes:
            self.hand_over(self.freeze())
            self._handed_over = self.changes
        return AppliedView(self._environment, self.memtables)

    def freeze(self, min_rows: int = 1, forget: bool = False) -> TableChanges:
        """Freeze and return the memtables that have at least `min_rows` changed rows."""
        frozen = {
            table: memtable.freeze(forget)
            for table, memtable in self.memtables.items()
            if memtable.changed_rows >= min_rows
        }
        self.changes = sum(memtable.changed_rows for memtable in self.memtables.values())
        return frozen

    def begin_entry(self) -> None:
        self._handed_over = self.changes

    def _changed(self, rows: int) -> None:
        """Count changed rows, and freeze them in parts if one entry changes very many. A single huge
        dictionary would take twice the time, and would stall all other threads when it is resized or
        freed."""
        self.changes += rows
        if self.changes - self._handed_over >= ROWS_PER_PART and self.hand_over is not None:
            self.hand_over(self.freeze(forget=True))
            self._handed_over = self.changes

    def mark_flushed(self, flushed: Iterable[TableChanges]) -> None:
        """Drop the oldest immutable memtables, which have been flushed, and switch to a new LMDB snapshot."""
        self.close()
        self.lmdb = self._environment.lmdb.begin()
        self._get = self.lmdb.get
        for changes in flushed:
            for table, frozen in changes.items():
                self.memtables[table].mark_flushed(frozen)
        self.trim_read_cache()

    def trim_read_cache(self) -> None:
        """Evict rows that were only read, if the cache is too large."""
        for memtable in self.memtables.values():
            memtable.trim()

    def insert(self, table: str, key: bytes, value: Any) -> None:
        """Insert a new row without checking LMDB. If the row does exist there, the flush fails."""
        assert 0 < len(key) <= MAX_KEY_BYTES, _bad_key(table, key)
        memtable = self.memtables[table]
        self.changes += 1
        if key in memtable.known:
            assert memtable.known[key] is None, f"table {table} has a row {key.hex()}"
            memtable.change(key, value)
        else:
            assert key not in memtable.inserted, f"table {table} has a row {key.hex()}"
            memtable.inserted[key] = value

    def insert_all(self, table: str, rows: dict[bytes, Any]) -> None:
        memtable = self.memtables[table]
        if not memtable.known.keys().isdisjoint(rows):
            for key, value in rows.items():
                self.insert(table, key, value)
            return
        expected = len(memtable.inserted) + len(rows)
        memtable.inserted.update(rows)
        assert len(memtable.inserted) == expected, f"table {table} has one of {len(rows)} new rows"
        self._changed(len(rows))

    def put(self, table: str, key: bytes, value: Any) -> None:
        assert 0 < len(key) <= MAX_KEY_BYTES, _bad_key(table, key)
        memtable = self.memtables[table]
        self.changes += 1
        if key in memtable.inserted and key not in memtable.known:
            memtable.inserted[key] = value
        else:
            memtable.change(key, value)

    def put_all(self, table: str, rows: dict[bytes, Any]) -> None:
        memtable = self.memtables[table]
        self.changes += len(rows)
        if memtable.inserted and not memtable.inserted.keys().isdisjoint(rows):
            new = {
                key: it for key, it in rows.items() if key in memtable.inserted and key not in memtable.known
            }
            memtable.inserted.update(new)
            rows = {key: value for key, value in rows.items() if key not in new}
        memtable.change_all(rows)

    def delete(self, table: str, key: bytes) -> bool:
        memtable = self.memtables[table]
        if key in memtable.inserted and key not in memtable.known:
            memtable.drop_inserted(key)
            return True
        if self.get(table, key) is None:
            return False
        self.changes += 1
        memtable.change(key, None)
        return True

    def delete_all(self, table: str, keys: Sequence[bytes], values: Sequence[Any]) -> None:
        memtable = self.memtables[table]
        rows = dict.fromkeys(keys)
        for key in memtable.inserted.keys() & rows.keys():
            if key not in memtable.known:
                memtable.drop_inserted(key)
                del rows[key]
        memtable.change_all(rows)
        self._changed(len(rows))


def _overlaid(
    flushed: Iterator[tuple[Sequence[bytes], Sequence[Any]]],
    unflushed: Sequence[bytes],
    overlay: Overlay,
) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
    """Merge batches of flushed rows with the overlay's rows whose keys are `unflushed`."""
    changes, merged = overlay.rows, 0
    for keys, values in flushed:
        up_to = bisect_right(unflushed, keys[-1], merged)
        if up_to == merged:
            yield keys, values
        elif overlay.has_same_keys_as_flushed(unflushed[merged], keys[-1]):
            yield keys, list(map(changes.get, keys, values))
        else:
            rows, changed = dict(zip(keys, values, strict=True)), unflushed[merged:up_to]
            rows.update(zip(changed, map(changes.get, changed), strict=True))
            yield from _live_rows(rows, sorted(rows))
        merged = up_to
    while rest := unflushed[merged : merged + MAX_DECODE_ROWS]:
        yield from _live_rows(changes, rest)
        merged += len(rest)


def _live_rows(
    rows: Mapping[bytes, Any], keys: Sequence[bytes]
) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
    """Yield the rows that are not deleted as one batch, or nothing if all are deleted."""
    values = [rows[key] for key in keys]
    if None in values:
        keys = [key for key, value in zip(keys, values, strict=True) if value is not None]
        values = [value for value in values if value is not None]
    if keys:
        yield keys, values


def _seek_first(cursor: "lmdb.Cursor", start: bytes, end: bytes | None, reverse: bool) -> bool:
    """Move the cursor to the first row of a scan. Return False if there is none."""
    if reverse:
        return cursor.prev() if end is not None and cursor.set_range(end) else cursor.last()
    return cursor.set_range(start) if start else cursor.first()


def _merged(
    flushed: Iterator[tuple[bytes, Any]],
    memtable: Memtable,
    unflushed: Sequence[bytes],
    reverse: bool = False,
) -> Iterator[tuple[bytes, Any]]:
    """Yield the flushed rows with their current values, merged with the rows whose keys are `unflushed`."""
    if memtable.has_changed_rows:
        flushed = _with_changes(flushed, memtable)
    return _with_unflushed(flushed, unflushed, memtable.value, reverse)


def _with_unflushed(
    flushed: Iterator[tuple[bytes, Any]],
    unflushed: Sequence[bytes],
    value_of: Callable[[bytes], Any],
    reverse: bool,
) -> Iterator[tuple[bytes, Any]]:
    if not unflushed:
        return flushed
    keys = unflushed[::-1] if reverse else unflushed
    changed = zip(keys, map(value_of, keys), strict=True)
    return _latest(merge(changed, flushed, key=itemgetter(0), reverse=reverse))


def _with_changes(flushed: Iterator[tuple[bytes, Any]], memtable: Memtable) -> Iterator[tuple[bytes, Any]]:
    """Yield the flushed rows that still exist, with their current values."""
    for key, value in flushed:
        present = memtable.value(key)
        if present is not None:
            yield key, value if present is NOT_KNOWN else present


def _latest(rows: Iterator[tuple[bytes, Any]]) -> Iterator[tuple[bytes, Any]]:
    """Yield the first row of each key, unless it is deleted."""
    previous = b""
    for key, value in rows:
        if key != previous and value is not None and value is not NOT_KNOWN:
            yield key, value
        previous = key


def _bad_key(table: str, key: bytes) -> str:
    return f"a key of {len(key)} bytes in table {table}"
