"""The applied state of the tables: the memtables, laid over a snapshot of LMDB."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from heapq import merge
from itertools import compress, repeat
from operator import is_, itemgetter
from typing import Any, Final

from raftd.kv.schema.tables import COUNTED, DELETED_IN_BULK, MAX_KEY_BYTES
from raftd.shared.bulk import yield_gil
from raftd.store.errors import NeedsWorker, OverBudget
from raftd.store.files.environment import Environment
from raftd.store.limits import (
    BYTES_PER_ROW,
    LARGE_ROWS_AT_ONCE,
    MAX_CACHED_RECORD_BYTES,
    ROWS_PER_BATCH,
    ROWS_PER_CACHE_CHECK,
    ROWS_PER_LOOKUP,
    ROWS_PER_PART,
    SORTED_KEYS_PER_ROW,
    SORTED_RUN_KEYS_MIN,
)
from raftd.store.tables.applied_view import AppliedView
from raftd.store.tables.immutable_memtable import TableChanges
from raftd.store.tables.memtable import NOT_KNOWN, Memtable
from raftd.store.tables.row_encoding import crc_of, decode_row, decode_rows_with_crcs
from raftd.store.tables.transaction import FlushedTables, describe_bad_key
from raftd.store.tables.unflushed_index import UnflushedIndex

_Write = tuple[str, Sequence[bytes], Sequence[Any] | None]
"""A table, the keys that were written to it, and their previous values unless all are new."""
_Columns = tuple[Sequence[bytes], Sequence[Any]]
_NO_ROWS: Final[_Columns] = ((), ())
_NO_BUDGET: Final = 1 << 60
_LOOKUPS_PER_CHECK: Final = ROWS_PER_CACHE_CHECK // ROWS_PER_LOOKUP


class WriteTransaction(FlushedTables):
    """The tables with all applied entries, flushed or not. One thread at a time may use it. All reads may
    raise CorruptRecord.

    Changes are frozen (`freeze`), written and flushed by `Store` on any thread, and then dropped from memory
    (`mark_flushed`). New changes can be made in the meantime.
    """

    __slots__ = (
        "_changes_at_part_start",
        "_rows_max",
        "_unchecked_rows",
        "_undo_log",
        "bulk_deletions",
        "changes",
        "hand_over",
        "has_sorted_keys",
        "is_cached",
        "memtables",
        "rows_touched",
        "tombstones_skipped",
    )

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.memtables = {table: Memtable() for table in environment.tables}
        self.changes = 0
        """An upper bound on the number of changed rows that are not frozen yet."""
        self.bulk_deletions = 0
        """How many rows `delete_all` has changed since the owner last reset this."""
        self._changes_at_part_start = 0
        """The value of `changes` when the entry began, or when its last part was handed over."""
        self.hand_over: Callable[[TableChanges], None] | None = None
        """Receives changes that are frozen ahead of the next flush."""
        self.rows_touched = 0
        """The work of the latest `attempt`, in rows."""
        self.has_sorted_keys = False
        """True if the latest `attempt` has spent budget on sorting unflushed keys, which stay sorted."""
        self.is_cached: Callable[[], bool] = lambda: True
        """Returns False if reading LMDB has lately had to wait for the disk."""
        self._rows_max = _NO_BUDGET
        self._unchecked_rows = 0
        """The work, in rows, since the page cache was last checked."""
        self._undo_log: list[_Write] | None = None
        """The writes of the attempt that is running."""
        self.tombstones_skipped = 0
        """How often a scan has stepped over a flushed row that is deleted, since the last flush."""

    # Work with a budget.

    def attempt[T](self, rows_max: int, work: Callable[[], T]) -> T:
        """Return `work()`, unless the work touches more than `rows_max` rows of this transaction, waits for
        the disk, or raises `NeedsWorker`. In those cases, undo its writes and raise `NeedsWorker`.

        This lets the event loop try any read or entry without knowing its size: a request does not show how
        many keys its range or lease has. A large row counts as several rows.
        """
        undo_log: list[_Write] = []
        self._undo_log = undo_log
        self._rows_max = rows_max
        self.rows_touched = 0
        self.has_sorted_keys = False
        try:
            return work()
        except NeedsWorker:
            # The undoing writes must be neither recorded nor charged.
            self._undo_log, self._rows_max = None, _NO_BUDGET
            for table, keys, values in reversed(undo_log):
                self._restore(table, keys, values)
            raise
        finally:
            self._undo_log, self._rows_max = None, _NO_BUDGET

    def _charge(self, rows: int) -> None:
        """Count work against the attempt's budget. Raises `NeedsWorker` if the attempt must end."""
        self.rows_touched += rows
        if self.rows_touched > self._rows_max:
            raise OverBudget
        self._unchecked_rows += rows
        if self._unchecked_rows >= ROWS_PER_CACHE_CHECK:
            self._check_cache()

    def _check_cache(self) -> None:
        self._unchecked_rows = 0
        is_attempt = self._undo_log is not None
        if is_attempt and not self.is_cached():
            raise NeedsWorker

    def _begin_write(self, table: str, keys: Sequence[bytes], values: Sequence[Any] | None) -> None:
        """Charge for a write, and record the values that it is about to replace."""
        self._charge(len(keys))
        if self._undo_log is not None:
            self._undo_log.append((table, keys, values))

    def _restore(self, table: str, keys: Sequence[bytes], values: Sequence[Any] | None) -> None:
        for key, value in zip(keys, values or repeat(None), strict=False):
            previous = FlushedTables.get(self, table, key) if value is NOT_KNOWN else value
            if previous is None:
                self.delete(table, key)
            else:
                self.put(table, key, previous)

    # Single rows.

    def get(self, table: str, key: bytes) -> Any:
        memtable = self.memtables[table]
        value = memtable.value(key)
        if value is NOT_KNOWN:
            assert 0 < len(key) <= MAX_KEY_BYTES, describe_bad_key(table, key)
            record = self.get_record(table, key)
            value = None if record is None else decode_row(table, key, record)
            if record is None or len(record) <= MAX_CACHED_RECORD_BYTES:
                memtable.known[key] = value
                memtable.crcs[key] = None if record is None else crc_of(record)
        self._charge(ROWS_PER_LOOKUP + (len(value) // BYTES_PER_ROW if isinstance(value, bytes) else 0))
        return value

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        self._charge(ROWS_PER_LOOKUP + len(keys))
        if table in COUNTED:  # its rows are small
            return self._look_up_all(table, keys)
        values: list[Any] = []
        for first in range(0, len(keys), LARGE_ROWS_AT_ONCE):
            batch = self._look_up_all(table, keys[first : first + LARGE_ROWS_AT_ONCE])
            self._charge_sizes(batch)
            values += batch
        return values

    def _charge_sizes(self, values: Sequence[Any]) -> None:
        self._charge(sum([len(value) for value in values if isinstance(value, bytes)]) // BYTES_PER_ROW)

    def _look_up_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        memtable = self.memtables[table]
        values = memtable.values(keys)
        if NOT_KNOWN not in values:
            return values
        unknown_keys = list(dict.fromkeys(compress(keys, map(is_, values, repeat(NOT_KNOWN)))))
        flushed_keys, records = self._flushed_records(table, unknown_keys)
        if not flushed_keys:
            return [None if value is NOT_KNOWN else value for value in values]
        flushed_values, crcs = decode_rows_with_crcs(table, flushed_keys, records)
        rows = dict(zip(flushed_keys, flushed_values, strict=True))
        # Missing rows are not cached, because they are usually inserted next.
        if max(map(len, records)) <= MAX_CACHED_RECORD_BYTES:
            memtable.known.update(rows)
            memtable.crcs.update(zip(flushed_keys, crcs, strict=True))
        return [None if value is NOT_KNOWN else value for value in map(rows.get, keys, values, strict=True)]

    def _flushed_records(self, table: str, keys: Sequence[bytes]) -> tuple[Sequence[bytes], Sequence[bytes]]:
        """Return the keys that exist in LMDB, and their records."""
        handle = self._handles[table]
        buffered_records = self._buffered_records(table, keys)
        if len(keys) > LARGE_ROWS_AT_ONCE and not buffered_records:
            with self.lmdb.cursor(handle) as cursor:
                # New keys often arrive in order, and keys beyond the last row need no lookup.
                if not cursor.last() or bytes(cursor.key()) < min(keys):
                    return (), ()
        records: list[Any] = []
        for first in range(0, len(keys), _LOOKUPS_PER_CHECK):
            batch = keys[first : first + _LOOKUPS_PER_CHECK]
            records += map(self._get, batch, repeat(None), repeat(handle))
            # The budget charges less for these keys than for separate lookups, but each key may be on a page
            # of its own.
            self._unchecked_rows += ROWS_PER_LOOKUP * len(batch)
            if self._unchecked_rows >= ROWS_PER_CACHE_CHECK:
                self._check_cache()
        if buffered_records:
            records = list(map(buffered_records.get, keys, records, strict=True))
        return list(compress(keys, records)), list(filter(None, records))

    # Ranges.

    def scan(
        self, table: str, start: bytes, end: bytes | None = None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        if not reverse:
            return _rows_of(self.scan_columns(table, start, end))
        created_keys = self._updated_index(table, start, end).created_between(start, end, reverse=True)
        flushed_batches = self._columns(table, start, end, reverse=True)
        created_batches = zip(created_keys, repeat(repeat(None)))  # each key's value in LMDB is None
        sources = flushed_batches, created_batches
        rows = [_rows_of(self._current_rows(table, batches)) for batches in sources]
        return merge(*rows, key=itemgetter(0), reverse=True)

    def scan_columns(self, table: str, start: bytes, end: bytes | None) -> Iterator[_Columns]:
        index = self._updated_index(table, start, end)
        batches = FlushedTables.scan_columns(self, table, start, end)
        if index.has_created:
            batches = _with_created(batches, index.created_between(start, end, reverse=False))
        return self._current_rows(table, batches)

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        growth = self._updated_index(table, start, end, counts=True).growth_between(start, end)
        return FlushedTables.count_between(self, table, start, end) + growth

    def _updated_index(
        self, table: str, start: bytes, end: bytes | None, *, counts: bool = False
    ) -> UnflushedIndex:
        """Return a table's index, brought up to date for a range. If the budget runs out, the keys indexed so
        far stay indexed."""
        self._charge(ROWS_PER_LOOKUP)
        memtable = self.memtables[table]
        index = memtable.index or memtable.start_index()
        # A scan skips deleted rows by itself, so what a compaction removes is never indexed.
        if counts or table not in DELETED_IN_BULK:
            index.include_deletions()
        while count := index.sort_pending(end):
            # Only a large backlog justifies retrying a read, because every attempt may find a few newly
            # appended keys.
            self.has_sorted_keys |= count >= SORTED_RUN_KEYS_MIN
            yield_gil()
            self._charge(count // SORTED_KEYS_PER_ROW)
        while stale_keys := index.take_stale(start, end):
            yield_gil()
            try:
                keys = sorted(set(stale_keys))
                # A key that no memtable knows was inserted and deleted again.
                exists = [value is not None and value is not NOT_KNOWN for value in memtable.values(keys)]
                index.update(keys, exists, partial(self._missing_in_lmdb, table))
            except Exception:
                index.pending += stale_keys  # only this read fails, and later ones must still find these keys
                raise
            self._charge(len(keys))
        return index

    def _current_rows(self, table: str, batches: Iterable[tuple[Sequence[bytes], Any]]) -> Iterator[_Columns]:
        """Given keys with their values in LMDB, yield the rows that exist now, with their current values."""
        memtable = self.memtables[table]
        for all_keys, all_flushed in batches:
            flushed = iter(all_flushed)
            for first in range(0, len(all_keys), ROWS_PER_BATCH):
                keys = all_keys[first : first + ROWS_PER_BATCH]
                self._charge(len(keys))
                pairs = zip(memtable.values(keys), flushed, strict=False)
                values = [old if new is NOT_KNOWN else new for new, old in pairs]
                if None in values:
                    keys = [key for key, value in zip(keys, values, strict=True) if value is not None]
                    self.tombstones_skipped += len(values) - len(keys)
                    values = [value for value in values if value is not None]
                if table not in COUNTED:
                    self._charge_sizes(values)
                if keys:
                    yield keys, values

    # Writes.

    def insert(self, table: str, key: bytes, value: Any) -> None:
        """Insert a new row without checking LMDB. If the row does exist there, the flush fails."""
        assert 0 < len(key) <= MAX_KEY_BYTES, describe_bad_key(table, key)
        memtable = self.memtables[table]
        assert memtable.known.get(key, memtable.inserted.get(key)) is None, f"table {table} has {key.hex()}"
        self._begin_write(table, (key,), None)
        self.changes += 1
        if key in memtable.known:
            memtable.change(key, value)
        else:
            memtable.insert(key, value)

    def insert_all(self, table: str, rows: dict[bytes, Any]) -> None:
        if not rows:
            return
        memtable = self.memtables[table]
        if not memtable.known.keys().isdisjoint(rows):
            for key, value in rows.items():
                self.insert(table, key, value)
            return
        self._begin_write(table, list(rows), None)
        expected_count = len(memtable.inserted) + len(rows)
        memtable.insert_all(rows)
        assert len(memtable.inserted) == expected_count, f"table {table} has one of {len(rows)} new rows"
        self._count_changes(len(rows))

    def put(self, table: str, key: bytes, value: Any) -> None:
        assert 0 < len(key) <= MAX_KEY_BYTES, describe_bad_key(table, key)
        memtable = self.memtables[table]
        self._begin_write(table, (key,), (memtable.value(key),))
        self.changes += 1
        if key in memtable.inserted and key not in memtable.known:
            memtable.inserted[key] = value
        else:
            memtable.change(key, value)

    def put_all(self, table: str, rows: dict[bytes, Any]) -> None:
        if not rows:
            return
        memtable, keys = self.memtables[table], list(rows)
        self._begin_write(table, keys, memtable.values(keys))
        self.changes += len(rows)
        if memtable.inserted and not memtable.inserted.keys().isdisjoint(rows):
            inserted_rows = {
                key: rows[key] for key in keys if key in memtable.inserted and key not in memtable.known
            }
            memtable.inserted.update(inserted_rows)
            rows = {key: value for key, value in rows.items() if key not in inserted_rows}
        memtable.change_all(rows)

    def delete(self, table: str, key: bytes) -> bool:
        memtable, value = self.memtables[table], self.get(table, key)
        if value is None:
            return False
        self._begin_write(table, (key,), (value,))
        if key in memtable.inserted and key not in memtable.known:
            memtable.drop_inserted(key)
        else:
            self.changes += 1
            memtable.change(key, None)
        return True

    def delete_all(self, table: str, keys: Sequence[bytes], values: Sequence[Any]) -> None:
        memtable = self.memtables[table]
        self._begin_write(table, keys, values)
        rows = dict.fromkeys(keys)
        memtable.delete_all(rows)
        self.bulk_deletions += len(rows)
        self._count_changes(len(rows))

    # Freezing and flushing.

    def view(self) -> AppliedView:
        """Return a snapshot of the current state, for use by another thread."""
        assert self.hand_over is not None
        if self.changes:
            self.hand_over(self.freeze())
            self._changes_at_part_start = self.changes
        return AppliedView(self._environment, self.memtables)

    def freeze(self, forget: bool = False) -> TableChanges:
        """Freeze and return the memtables that have changed rows."""
        self.changes = 0
        return {
            table: memtable.freeze(forget)
            for table, memtable in self.memtables.items()
            if memtable.changed_rows
        }

    def begin_entry(self) -> None:
        self._changes_at_part_start = self.changes

    def _count_changes(self, rows: int) -> None:
        """Count changed rows, and freeze them in parts if one entry changes very many. A single huge
        dictionary would take twice the time, and would stall all other threads when it is resized or
        freed."""
        self.changes += rows
        if self.changes - self._changes_at_part_start >= ROWS_PER_PART and self.hand_over is not None:
            self.hand_over(self.freeze(forget=True))
            self._changes_at_part_start = self.changes

    def mark_flushed(self, flushed: Iterable[TableChanges]) -> None:
        """Drop the oldest immutable memtables, which have been flushed, and switch to a new LMDB snapshot."""
        self.close()
        self.lmdb, self._buffered = self._environment.begin_read()
        self._get = self.lmdb.get
        self.tombstones_skipped = 0
        for changes in flushed:
            for table, frozen in changes.items():
                self.memtables[table].mark_flushed(frozen)
        self.trim_read_cache()

    def trim_read_cache(self) -> None:
        """Evict rows that were only read, if the cache is too large."""
        for memtable in self.memtables.values():
            memtable.trim()


def _rows_of(batches: Iterable[_Columns]) -> Iterator[tuple[bytes, Any]]:
    for keys, values in batches:
        yield from zip(keys, values, strict=True)


def _with_created(flushed: Iterator[_Columns], created: Iterator[list[bytes]]) -> Iterator[_Columns]:
    """Merge batches of flushed rows with batches of other keys, whose value in LMDB is None."""
    keys, values = next(flushed, _NO_ROWS)
    for batch in created:
        new_keys = batch
        while new_keys and keys:
            last_key = min(keys[-1], new_keys[-1])
            flushed_count, new_count = bisect_right(keys, last_key), bisect_right(new_keys, last_key)
            if new_count:
                rows = dict(zip(keys[:flushed_count], values, strict=False))
                merged_keys = sorted([*rows, *new_keys[:new_count]])
                yield merged_keys, list(map(rows.get, merged_keys))
            else:
                yield keys, values
            new_keys, keys, values = new_keys[new_count:], keys[flushed_count:], values[flushed_count:]
            if not keys:
                keys, values = next(flushed, _NO_ROWS)
        if new_keys:
            yield new_keys, [None] * len(new_keys)
    if keys:
        yield keys, values
    yield from flushed
