"""The change buffer: scattered changes of a large table wait here until they can share its pages.

LMDB rewrites a whole page for each row that changes in it. With random keys, every put would cost a cloud
volume one of its few thousand writes per second, and the log's syncs would queue behind those writes. So, as
InnoDB does, a flush only appends such changes to a table of their own. The flush then *merges* the next slice
of the buffer, in key order, into a bounded number of the table's pages. One pass over the keys is a *sweep*.
The more is written, the more rows have gathered for each page when the sweep reaches it.

Buffered rows are flushed like all others: they are durable, and every reader sees them, from a copy in memory
(`raftd.store.tables.buffered_rows`). Only the table checksums and blocks leave them out.

The cost is about 12 MB of memory for each buffered table, five flushes per second while the buffer has any
rows, and a merge of the whole buffer before a defragmentation or a follower's snapshot.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, islice
from typing import Any, Final

import lmdb

from raftd.shared.bulk import in_batches
from raftd.store.errors import CorruptRecord
from raftd.store.files.environment import CHANGE_BUFFER, Environment
from raftd.store.limits import BUFFER_LIMITS, MAX_CACHED_RECORD_BYTES, ROWS_PER_CALL, SHARED_PAGE_BYTES
from raftd.store.tables.buffered_rows import CREATED, DELETED, REPLACED, BufferedRows, value_of
from raftd.store.tables.immutable_memtable import ImmutableMemtable
from raftd.store.tables.row_encoding import columns, decode_row, encode_rows
from raftd.store.tables.stepwise_sort import in_order

Pause = Callable[[], None]
WriteInPlace = Callable[[str, ImmutableMemtable, Pause], None]
"""Writes changes to a table's own pages."""
_Run = list[tuple[bytes, Any]]
"""Changes that are adjacent in key order."""
_NUMBER_BYTES: Final = 8
_SAMPLED_KEYS: Final = 8
_SHARING_DISTANCE_MAX: Final = 16
"""Changes that are more than this many rows apart seldom share a page."""
_SAMPLES_MAX: Final = 64
"""The most samples for one set of rows. Each LMDB call releases the GIL too briefly for the event loop to
take it, yet restarts the interval after which the loop would demand the GIL. So many samples in close
succession would starve the loop."""


class _TableBuffer:
    """One table's buffered rows, and the numbered records in `CHANGE_BUFFER` from which they are rebuilt at
    startup."""

    def __init__(self, table: str) -> None:
        self.table = table
        self.rows = BufferedRows()
        self._unrecorded: dict[bytes, bytes | None] = {}
        """The changes since the last record was written."""
        self._position = b""
        """Where the sweep continues."""
        self._end = b""
        """Where the sweep ends. This is fixed when the sweep begins, or it would follow ascending keys
        forever."""
        self._records: list[bytes] = []
        """The keys of this buffer's records, oldest first."""
        self._older_records = 0
        """How many of `_records` were written before the sweep began, and so are obsolete when the sweep
        ends."""
        self._recorded_changes = 0
        self._older_changes = 0
        """The number of changes in all records, and in the older records."""
        self._has_sweep_ended = False
        self._next_number = 0

    def set(self, key: bytes, change: bytes | None) -> None:
        """Buffer a change of a row. None removes the key from the buffer."""
        self.rows.set(key, change)
        self._unrecorded[key] = change

    def replay(self, key: bytes, changes: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Repeat the changes of the next record."""
        for row_key, change in changes:
            self.rows.set(row_key, change)
        self._records.append(key)
        self._recorded_changes += len(changes)
        self._mark_records_as_older()
        self._next_number = int.from_bytes(key[-_NUMBER_BYTES:]) + 1

    def next_slice(self, count: int) -> list[bytes]:
        """Advance the sweep by up to `count` keys, and return them. The caller must merge them."""
        if not self._position:
            self._end = self.rows.last_key() + b"\0"
        keys = [key for key, _ in islice(self.rows.between(self._position, self._end), count + 1)]
        self._has_sweep_ended = len(keys) <= count
        self._position = b"" if self._has_sweep_ended else keys.pop()
        return keys

    def take_records(self, changes_per_row_max: int) -> ImmutableMemtable:
        """Return the changes to the table `CHANGE_BUFFER` that bring it up to date with this buffer."""
        if not self.rows.count:
            return ImmutableMemtable(inserted={}, changed=dict.fromkeys(self._records), crcs={})
        is_rewrite = self._recorded_changes > changes_per_row_max * self.rows.count
        if is_rewrite:
            # Do not wait for the sweep to end: keys that keep arriving just ahead of it can hold it up
            # indefinitely.
            self._unrecorded = dict(self.rows.between(b"", None))
            self._mark_records_as_older()
        self._recorded_changes += len(self._unrecorded)
        new: dict[bytes, Any] = {}
        for changes in in_batches(self._unrecorded.items(), ROWS_PER_CALL):
            new[self.table.encode() + self._next_number.to_bytes(_NUMBER_BYTES)] = changes
            self._next_number += 1
        self._unrecorded = {}
        self._records.extend(new)
        obsolete: list[bytes] = []
        if self._has_sweep_ended or is_rewrite:
            obsolete = self._records[: self._older_records]
            del self._records[: self._older_records]
            self._recorded_changes -= self._older_changes
            self._older_records = self._older_changes = 0
        if self._has_sweep_ended:
            self._mark_records_as_older()
        return ImmutableMemtable(inserted=new, changed=dict.fromkeys(obsolete), crcs={})

    def _mark_records_as_older(self) -> None:
        self._older_records, self._older_changes = len(self._records), self._recorded_changes


class ChangeBuffer:
    """The buffers of all tables. Only the thread that writes the tables may call `load`, `write` and
    `merge`."""

    def __init__(self, environment: Environment, write_in_place: WriteInPlace) -> None:
        self.limits = BUFFER_LIMITS
        self._environment = environment
        self._write_in_place = write_in_place
        self._tables: dict[str, _TableBuffer] = {}
        self._suspensions = 0

    @property
    def is_empty(self) -> bool:
        """True if the last flush has left no rows in the buffer."""
        return not self._environment.buffered

    @property
    def is_suspended(self) -> bool:
        return self._suspensions > 0

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Within this context, all rows are written in place, and the buffer is merged at full speed."""
        self._suspensions += 1
        try:
            yield
        finally:
            self._suspensions -= 1

    def load(self, transaction: lmdb.Transaction[bytes]) -> Mapping[str, BufferedRows]:
        """Reset the buffer to its state at the last flush, and return its rows. Raises CorruptRecord."""
        self._tables = {}
        with transaction.cursor(self._environment.handles[CHANGE_BUFFER]) as cursor:
            for key, record in cursor:
                changes = decode_row(CHANGE_BUFFER, key, record)
                table = key[:-_NUMBER_BYTES].decode(errors="replace")
                # A disk that loses synced writes may leave another table's page here, with valid checksums.
                if table not in self._environment.tables:
                    raise CorruptRecord(CHANGE_BUFFER, key.hex(), "it belongs to no table")
                self._buffer_of(table).replay(key, changes)
        return self._copies()

    def write(self, table: str, memtable: ImmutableMemtable, pause: Pause) -> None:
        """Buffer a table's small and scattered changes, and write the other changes in place."""
        capacity = self._capacity(table)
        if not capacity and table not in self._tables:
            self._write_in_place(table, memtable, pause)
            return
        buffer = self._buffer_of(table)
        unbuffered = ImmutableMemtable(inserted={}, changed={}, crcs=memtable.crcs)
        unbuffered.large = memtable.large
        with self._environment.write_transaction().cursor(self._environment.handles[table]) as cursor:
            for rows, in_place in (
                (memtable.inserted, unbuffered.inserted),
                (memtable.changed, unbuffered.changed),
            ):
                runs = list(_runs_to_sample(rows))
                scattered = (
                    self._scattered_runs(cursor, runs, pause) if buffer.rows.count < capacity else set()
                )
                for number, run in enumerate(runs):
                    for chunk in in_batches(run, ROWS_PER_CALL):
                        pause()
                        if number in scattered and buffer.rows.count < capacity:
                            in_place.update(_buffer_small_rows(buffer, cursor, chunk, memtable))
                        else:
                            in_place.update(chunk)
        if buffer.rows.count:
            # Merge any buffered change of these keys first, because it would hide the new row.
            for keys in in_batches(chain(unbuffered.inserted, unbuffered.changed), ROWS_PER_CALL):
                self._merge(buffer, keys, pause)
        self._write_in_place(table, unbuffered, pause)

    def merge(self, pause: Pause) -> Mapping[str, BufferedRows]:
        """End a flush: merge the next slices, and record the buffer's changes. Return the buffer's rows, for
        the readers of this commit."""
        pages = sum([min(buffer.rows.count, self._pages(table)) for table, buffer in self._tables.items()])
        # The share of each buffer that fits into this flush's budget of pages.
        share = self.limits.merged_pages / max(pages, 1)
        for table, buffer in list(self._tables.items()):
            # The fuller a buffer is, the more of it is merged, up to `speedup_max` times its share.
            room = 1 - buffer.rows.count / max(self._capacity(table), 1)
            count = math.ceil(buffer.rows.count * share / max(room, 1 / self.limits.speedup_max))
            for keys in in_batches(buffer.next_slice(count), ROWS_PER_CALL):
                self._merge(buffer, keys, pause)
            self._write_in_place(CHANGE_BUFFER, buffer.take_records(self.limits.changes_per_row_max), pause)
            if not buffer.rows.count:
                del self._tables[table]
        return self._copies()

    def _merge(self, buffer: _TableBuffer, keys: Sequence[bytes], pause: Pause) -> None:
        """Move any buffered changes of these keys into the table's own pages."""
        rows = ImmutableMemtable(inserted={}, changed={}, crcs={})
        for key in keys:
            if (change := buffer.rows.get(key)) is not None:
                part = rows.inserted if change.startswith(CREATED) else rows.changed
                part[key] = value_of(buffer.table, key, change)
                buffer.set(key, None)
        if rows.inserted or rows.changed:
            self._write_in_place(buffer.table, rows, pause)

    def _scattered_runs(self, cursor: lmdb.Cursor, runs: list[_Run], pause: Pause) -> set[int]:
        """Return the numbers of the runs that would cost too many pages if they were written in place.

        Changes that together span no more rows than a small table has share few pages, so they do not count
        as scattered. The deletions of a compaction are often like that: they fall among the versions that the
        compaction has kept so far, one for each key.
        """
        distance = self.limits.scattered_distance
        apart = {number for number, run in enumerate(runs) if _are_apart(cursor, run, distance, pause)}
        changes = sum([len(runs[number]) for number in apart])
        small_table_distance = min(self.limits.table_rows_min // max(changes, 1), _SHARING_DISTANCE_MAX)
        if small_table_distance <= distance:
            return apart
        return {number for number in apart if _are_apart(cursor, runs[number], small_table_distance, pause)}

    def _capacity(self, table: str) -> int:
        """Return how many rows of a table may be buffered."""
        rows = self._environment.write_transaction().stat(self._environment.handles[table])["entries"]
        if self.is_suspended or rows < self.limits.table_rows_min:
            return 0
        return min(self.limits.rows_max, rows // self.limits.table_divisor)

    def _pages(self, table: str) -> int:
        return self._environment.write_transaction().stat(self._environment.handles[table])["leaf_pages"]

    def _buffer_of(self, table: str) -> _TableBuffer:
        if table not in self._tables:
            self._tables[table] = _TableBuffer(table)
        return self._tables[table]

    def _copies(self) -> Mapping[str, BufferedRows]:
        return {table: buffer.rows.copy() for table, buffer in self._tables.items()}


def _are_apart(cursor: lmdb.Cursor, run: _Run, distance: int, pause: Pause) -> bool:
    """True if the changes are over `distance` rows apart in the table, to judge by a sample from their
    middle."""
    pause()
    first = max(0, len(run) - _SAMPLED_KEYS) // 2
    keys, _ = columns(run[first : first + _SAMPLED_KEYS])
    is_within = cursor.set_range(keys[0])
    for _step in range(distance * len(keys)):
        if not is_within or bytes(cursor.key()) >= keys[-1]:
            return False
        is_within = cursor.next()
    return True


def _runs_to_sample(rows: Mapping[bytes, Any]) -> Iterator[_Run]:
    """Sort the rows, and split them into runs that are each judged by one sample."""
    return in_batches(in_order(rows.items()), max(ROWS_PER_CALL, math.ceil(len(rows) / _SAMPLES_MAX)))


def _buffer_small_rows(
    buffer: _TableBuffer, cursor: lmdb.Cursor, rows: Sequence[tuple[bytes, Any]], source: ImmutableMemtable
) -> list[tuple[bytes, Any]]:
    """Buffer rows of `source`. Return the rows that were not buffered, because they would take much memory or
    keep much space from being freed."""
    large: list[tuple[bytes, Any]] = []
    encoded_rows, _ = encode_rows(*columns(rows))
    for (key, value), encoded in zip(rows, encoded_rows, strict=True):
        # Find out whether the table's own pages have a row with this key.
        stored_bytes = 0
        if (older := buffer.rows.get(key)) is not None:
            is_in_table = not older.startswith(CREATED)
        elif key in source.inserted or key in source.crcs:  # rows with a cached CRC are small
            is_in_table = source.crcs.get(key) is not None and key not in source.inserted
        else:
            stored_bytes = len(cursor.get(key) or b"")
            is_in_table = stored_bytes > 0
        if len(encoded) > MAX_CACHED_RECORD_BYTES or stored_bytes > SHARED_PAGE_BYTES // 2:
            large.append((key, value))
        elif value is None:
            buffer.set(key, DELETED if is_in_table else None)
        else:
            buffer.set(key, (REPLACED if is_in_table else CREATED) + encoded)
    return large
