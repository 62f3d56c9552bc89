"""Immutable memtables: the frozen changes of one table, and how they are written to LMDB.

Each LMDB call searches for its row, copies the page if this transaction has not touched it yet, and releases
the GIL. So rows are sorted, then encoded and written in batches. `raftd.store.tables.memtable` creates these
objects.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import compress, islice, repeat
from typing import Any, Final

lazy import lmdb

from raftd.shared.bulk import in_batches
from raftd.store.limits import MAX_CACHED_RECORD_BYTES, MAX_CACHED_RECORDS, ROWS_PER_CALL
from raftd.store.tables.checksum import TableChecksum
from raftd.store.tables.row_counts import Blocks
from raftd.store.tables.row_encoding import columns, crcs_of, encode_rows
from raftd.store.tables.stepwise_sort import in_order
from raftd.store.tables.untracked import untracked

_NOT_READ: Final = -1
"""A placeholder for a CRC that has not been read yet."""
CACHED_BATCH_ROWS_MAX: Final = MAX_CACHED_RECORDS // 2


class ImmutableMemtable:
    """The frozen changes of one table. `inserted` holds rows known to be absent from LMDB, and `changed` all
    others, with None for a deletion. `crcs` holds the CRCs of stored records that were read, with None for a
    missing one. `large` lists the keys of rows too large to stay cached after the flush."""

    __slots__ = ("changed", "crcs", "inserted", "large")

    def __init__(
        self, inserted: dict[bytes, Any], changed: dict[bytes, Any], crcs: dict[bytes, int | None]
    ) -> None:
        self.inserted = inserted
        self.changed = changed
        self.crcs = crcs
        self.large: list[bytes] = []

    def clear(self) -> None:
        """Free the rows after their flush. Freeing many memtables in one go would stall all other threads."""
        self.inserted, self.changed, self.crcs = {}, {}, {}

    def write(
        self, cursor: lmdb.Cursor, checksum: TableChecksum, blocks: Blocks | None, pause: Callable[[], None]
    ) -> None:
        """Write all rows through a cursor on the table. Update the table's checksum and, for a counted table,
        its blocks. `pause` is called before each chunk of rows."""
        self._insert(cursor, checksum, blocks, pause)
        rows, new, deleted = self._encode_changes(cursor, checksum, pause)
        if not self._caches_crcs or len(checksum.crcs) > MAX_CACHED_RECORDS:
            checksum.crcs.clear()
        for ordered in _chunks(in_order(rows), pause):
            cursor.putmulti(ordered)
        for part in _chunks(in_order(new), pause):
            checksum.keys += len(part)
            if blocks is not None:
                blocks.add(columns(part)[0], 1)
        for part in _chunks(in_order(deleted), pause):
            removed = self._delete(cursor, checksum, columns(part)[0])
            if blocks is not None:
                blocks.add(removed, -1)

    @property
    def _caches_crcs(self) -> bool:
        """True if the CRCs of the changed rows are worth caching. In a very large batch they are not, because
        few of its rows change again soon."""
        return len(self.changed) <= CACHED_BATCH_ROWS_MAX

    def _insert(
        self, cursor: lmdb.Cursor, checksum: TableChecksum, blocks: Blocks | None, pause: Callable[[], None]
    ) -> None:
        if not self.inserted:
            return
        rows = untracked(list(in_order(self.inserted.items())))
        # Appending at the end of a table fills pages completely and saves LMDB the search.
        at_end = not cursor.last() or bytes(cursor.key()) < rows[0][0]
        for part in _chunks(rows, pause):
            keys, values = columns(part)
            records, crcs = encode_rows(keys, values)
            new = zip(keys, records, strict=True)
            consumed, added = cursor.putmulti(new, overwrite=False, append=at_end)
            assert added == consumed == len(keys), f"{consumed - added} of {len(keys)} new rows already exist"
            checksum.hash += sum(crcs)
            if blocks is not None:
                blocks.add(keys, 1)
        checksum.keys += len(rows)

    def _encode_changes(
        self, cursor: lmdb.Cursor, checksum: TableChecksum, pause: Callable[[], None]
    ) -> tuple[list[tuple[bytes, bytes]], list[tuple[bytes, None]], list[tuple[bytes, None]]]:
        """Return the records to write, the keys among them that LMDB lacks, and the keys to delete. In the
        checksum's hash, the new records are substituted for the stored ones."""
        # Encode in insertion order, which is the objects' order in memory, and sort afterwards.
        rows: list[tuple[bytes, bytes]] = untracked([])
        new: list[tuple[bytes, None]] = untracked([])
        deleted: list[tuple[bytes, None]] = untracked([])
        key_iterator, value_iterator = iter(self.changed), iter(self.changed.values())
        while keys := list(islice(key_iterator, ROWS_PER_CALL)):
            pause()
            values = list(islice(value_iterator, ROWS_PER_CALL))
            # Most chunks have no None, which `all` shows at C speed. Any other false value, such as 0, only
            # causes a needless second pass.
            if not all(values):
                deleted += [(key, None) for key, value in zip(keys, values, strict=True) if value is None]
                keys = [key for key, value in zip(keys, values, strict=True) if value is not None]
                values = [value for value in values if value is not None]
            before = self._crcs_before(cursor, checksum, keys)
            if not all(before):
                new += [(key, None) for key, crc in zip(keys, before, strict=True) if crc is None]
            checksum.hash -= sum(filter(None, before))
            rows += self._encode(checksum, keys, values)
        return rows, new, deleted

    def _crcs_before(
        self, cursor: lmdb.Cursor, checksum: TableChecksum, keys: Sequence[bytes]
    ) -> list[int | None]:
        """Return the CRCs of the stored records of these keys, with None for a missing one."""
        flushed = map(checksum.crcs.get, keys, repeat(_NOT_READ), strict=False)
        crcs = list(map(self.crcs.get, keys, flushed, strict=True))
        if _NOT_READ not in crcs:
            return crcs
        not_read = sorted(key for key, crc in zip(keys, crcs, strict=True) if crc == _NOT_READ)
        found, records = columns([(bytes(key), bytes(record)) for key, record in cursor.getmulti(not_read)])
        read = dict(zip(found, crcs_of(records), strict=True))
        return [read.get(key) if crc == _NOT_READ else crc for key, crc in zip(keys, crcs, strict=True)]

    def _encode(
        self, checksum: TableChecksum, keys: Sequence[bytes], values: Sequence[Any]
    ) -> Iterable[tuple[bytes, bytes]]:
        """Encode the rows, add them to the checksum, and return (key, record) pairs."""
        records, crcs = encode_rows(keys, values)
        checksum.hash += sum(crcs)
        if self._caches_crcs:
            checksum.crcs.update(zip(keys, crcs, strict=True))
        if max(map(len, records), default=0) > MAX_CACHED_RECORD_BYTES:
            rows = zip(keys, records, strict=True)
            self.large += [key for key, record in rows if len(record) > MAX_CACHED_RECORD_BYTES]
        return zip(keys, records, strict=True)

    def _delete(self, cursor: lmdb.Cursor, checksum: TableChecksum, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Delete rows, and return the keys of the rows that existed in LMDB. LMDB never had a row that was
        both created and deleted since the last flush."""
        if not checksum.crcs.keys().isdisjoint(keys):
            for key in keys:
                checksum.crcs.pop(key, None)
        popped: list[Any] = list(map(cursor.pop, keys))
        removed, records = list(compress(keys, popped)), list(filter(None, popped))
        checksum.hash -= sum(crcs_of(records))
        checksum.keys -= len(removed)
        return removed


TableChanges = Mapping[str, ImmutableMemtable]
"""Immutable memtables by table name."""


def _chunks[T](items: Iterable[T], pause: Callable[[], None]) -> Iterator[list[T]]:
    """Yield the items in chunks, so that no call holds the GIL for long."""
    for chunk in in_batches(items, ROWS_PER_CALL):
        pause()
        yield chunk
