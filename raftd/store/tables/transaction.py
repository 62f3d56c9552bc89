"""Reads of the flushed tables, on which all transactions and views are built.

They implement the protocols of `raftd.kv.schema.tables`. The store's own tables (`meta`, `log`) have their
own encoding and are read raw, with `get_record` and `scan_records`.
"""

import sys
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import filterfalse, islice, takewhile
from typing import Any, Self

import lmdb

from raftd.kv.schema.tables import COUNTED, next_rows
from raftd.store.files.environment import META, Environment
from raftd.store.limits import FIRST_DECODE_ROWS, MAX_DECODE_BYTES, MAX_DECODE_ROWS
from raftd.store.meta.persistent_state import STATE_KEY, applied_index_of
from raftd.store.tables.block_cache import Block
from raftd.store.tables.buffered_rows import record_of
from raftd.store.tables.row_counts import FIRST, bounds_around, count_between, count_by_one, starts_between
from raftd.store.tables.row_encoding import columns, decode_row, decode_rows


class FlushedTables:
    """A snapshot of the flushed rows, including those in the change buffer. Ranges of a counted table are
    read through the block cache. All methods may raise CorruptRecord."""

    __slots__ = ("_buffered", "_environment", "_get", "_handles", "lmdb")

    def __init__(self, environment: Environment) -> None:
        transaction, self._buffered = environment.begin_read()
        self.lmdb: lmdb.Transaction[bytes] = transaction
        self._environment = environment
        self._handles = environment.handles
        self._get = self.lmdb.get

    def close(self) -> None:
        self.lmdb.abort()

    def get(self, table: str, key: bytes) -> Any:
        record = self.get_record(table, key)
        return None if record is None else decode_row(table, key, record)

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        with self.lmdb.cursor(self._handles[table]) as cursor:
            rows = cursor.getmulti(keys)
        if buffered_records := self._buffered_records(table, keys):
            records = {**dict(rows), **buffered_records}
            rows = [(key, record) for key in keys if (record := records.get(key)) is not None]
        values = decode_rows(table, *columns(rows))
        if len(rows) == len(keys):
            return values
        by_key = dict(zip(columns(rows)[0], values, strict=True))
        return list(map(by_key.get, keys))

    def _buffered_records(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """Return the buffered record of each key that is in the change buffer, with None for a deleted
        row."""
        buffered = self._buffered.get(table)
        if buffered is None:
            return {}
        return {key: record_of(change) for key in keys if (change := buffered.get(key)) is not None}

    def scan(
        self, table: str, start: bytes, end: bytes | None = None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        for keys, values in self._columns(table, start, end, reverse):
            yield from zip(keys, values, strict=True)

    def _columns(
        self, table: str, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        """Yield batches of rows as (keys, values)."""
        batches = self._columns_in_place(table, start, end, reverse)
        buffered = self._buffered.get(table)
        if buffered is None:
            return batches
        return buffered.laid_over(table, batches, start, end, reverse, self._charge)

    def _columns_in_place(
        self, table: str, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        """Like `_columns`, for the table's own pages, without the change buffer."""
        with self.lmdb.cursor(self._handles[table]) as cursor:
            if not _seek_first(cursor, start, end, reverse):
                return
            if not reverse and end is not None:
                # A shortcut for a range of one row, which is common for a node of the key trie
                # (`raftd.kv.schema.key_encoding`).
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
                keys, batch_records = columns(rows)
                if reverse and keys[-1] < start:
                    keys = keys[: len(keys) - bisect_left(keys[::-1], start)]
                elif not reverse and end is not None and keys[-1] >= end:
                    keys = keys[: bisect_left(keys, end)]
                if keys:
                    yield keys, decode_rows(table, keys, batch_records[: len(keys)])
                if len(keys) < len(batch_records):
                    return
                row_bytes = sum(map(len, batch_records)) // len(batch_records) + 1
                batch_size = min(4 * batch_size, MAX_DECODE_ROWS, MAX_DECODE_BYTES // row_bytes + 1)

    def count(self, table: str) -> int:
        """Return the number of records in the table's own pages."""
        entries: int = self.lmdb.stat(self._handles[table])["entries"]
        return entries

    def _count_flushed(self, table: str, start: bytes, end: bytes | None) -> int:
        count = self._count_in_place(table, start, end)
        buffered = self._buffered.get(table)
        return count if buffered is None else count + buffered.growth_between(start, end)

    def _count_in_place(self, table: str, start: bytes, end: bytes | None) -> int:
        """Count a range in the table's own pages, using its blocks if it has any."""
        block_table = self._environment.blocks.get(table)
        with self.lmdb.cursor(self._handles[table]) as rows:
            if block_table is None:
                return count_by_one(rows, start, end, self._charge)
            with self.lmdb.cursor(block_table) as blocks:
                return count_between(rows, blocks, start, end, self._charge)

    def _charge(self, rows: int) -> None:
        """Account for work that is about to be done. A subclass may raise to stop it."""

    def _missing_in_lmdb(self, table: str, keys: list[bytes]) -> list[bytes]:
        """Given sorted keys, return the ones that LMDB does not have."""
        with self.lmdb.cursor(self._handles[table]) as cursor:
            if buffered_records := self._buffered_records(table, keys):
                return [
                    key
                    for key in keys
                    if not (buffered_records[key] if key in buffered_records else cursor.set_key(key))
                ]
            if not keys or not cursor.set_range(keys[0]):
                return keys  # all are beyond the last row, as when a table grows at its end
            return list(filterfalse(cursor.set_key, keys))

    def get_record(self, table: str, key: bytes) -> bytes | None:
        buffered = self._buffered.get(table)
        if buffered is not None and (change := buffered.get(key)) is not None:
            return record_of(change)
        try:
            return self._get(key, None, self._handles[table])
        except lmdb.BadValsizeError:
            raise AssertionError(describe_bad_key(table, key)) from None

    def scan_records(
        self, table: str, start: bytes, end: bytes | None = None, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the records in the table's own pages."""
        with self.lmdb.cursor(self._handles[table]) as cursor:
            if _seek_first(cursor, start, end, reverse):
                rows = cursor.iterprev() if reverse else cursor.iternext()
                yield from takewhile(lambda row: start <= row[0] and (end is None or row[0] < end), rows)

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        position: bytes | None = start
        while position is not None:
            block = self._block_of(table, position)
            if block is None:
                yield from self._columns(table, position, end)
                return
            first_row, end_row = block.rows_before(position), block.rows_before(end)
            if first_row < end_row:
                yield block.keys[first_row:end_row], block.values[first_row:end_row]
            position = block.next_start(end)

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
            remaining = self._count_flushed(table, next_start, end)
            cache.add_count(next_start, end, remaining)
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
        # The cache comes first, because any LMDB call releases the GIL. No row sorts before FIRST.
        if (cached := cache.block_of(max(key, FIRST))) is not None:
            return cached
        with self.lmdb.cursor(block_table) as blocks:
            bounds = bounds_around(blocks, key)
        if bounds is None:
            return None
        start, end = bounds
        keys, values = next_rows(self._columns(table, start, end), sys.maxsize)
        block = Block(keys, values, end)
        cache.add_block(start, block)
        return block


class ReadTransaction(FlushedTables):
    """A snapshot of the flushed tables. Hold it briefly, because it keeps LMDB from reusing pages.

    It is a context manager, created by `Store.read()`, for use by the thread that entered it.
    """

    __slots__ = ()

    def count_in_blocks(self, table: str) -> int:
        """Return the sum of the row counts in a counted table's blocks. Raises CorruptRecord."""
        return self._count_in_place(table, b"", None)

    @property
    def applied_index(self) -> int:
        """The index of the last entry included in this snapshot."""
        return applied_index_of(self.get_record(META, STATE_KEY))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.lmdb.abort()


def _seek_first(cursor: lmdb.Cursor, start: bytes, end: bytes | None, reverse: bool) -> bool:
    """Move the cursor to the first row of a scan. Return False if there is none."""
    if reverse:
        return cursor.prev() if end is not None and cursor.set_range(end) else cursor.last()
    return cursor.set_range(start) if start else cursor.first()


def describe_bad_key(table: str, key: bytes) -> str:
    return f"a key of {len(key)} bytes in table {table}"
