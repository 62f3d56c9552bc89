"""Fast range counts: a table's rows are grouped into blocks, and the size of each block is stored.

The blocks live in a separate table that maps first key -> row count. They change only when rows are created
or deleted, and are flushed together with the rows. The flush thread owns `Blocks`; readers use the blocks in
their own LMDB snapshot.

Every range reply needs such a count. A range with many keys above 484 bytes is walked instead.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, cast

from raftd.store.errors import CorruptRecord
from raftd.store.limits import MAX_ROWS_PER_BLOCK, ROWS_PER_CALL
from raftd.store.tables.row_encoding import columns, decode_row, decode_rows, encode_rows

if TYPE_CHECKING:
    import lmdb

FIRST: Final = b"\0"
"""The first key of the first block; no row has a lower key."""
ROWS_PER_SPLIT_BLOCK: Final = MAX_ROWS_PER_BLOCK // 2
KEYS_COUNTED_PER_ROW: Final = 4
"""Stepping over this many keys costs as much as reading one row."""


class Blocks:
    """The blocks of one table. Invariant: `_starts` holds the sorted keys of `_counts`, beginning with
    FIRST."""

    def __init__(self, counts: dict[bytes, int]) -> None:
        self._counts = counts
        self._starts = sorted(counts)
        self._changed: set[bytes] = set()

    @classmethod
    def load(cls, table: str, rows: lmdb.Cursor, blocks: lmdb.Cursor, total: int) -> Blocks:
        """Load the blocks. If they do not add up to `total`, the rows were written in a format without
        blocks, so recount them."""
        found = [(bytes(key), bytes(record)) for key, record in blocks]
        counts = {key: decode_row(f"blocks of {table}", key, record) for key, record in found}
        # A disk that loses synced writes may leave another table's page here, with valid checksums.
        if not all(isinstance(count, int) for count in counts.values()):
            raise CorruptRecord(f"blocks of {table}", "", "a record is not a count")
        if counts and sum(counts.values()) == total:
            return cls(counts)
        return cls.counted(rows)

    @classmethod
    def counted(cls, rows: lmdb.Cursor) -> Blocks:
        blocks = cls({FIRST: 0})
        blocks._changed.add(FIRST)
        blocks._counts[FIRST] = sum(1 for _ in rows.iternext(values=False)) if rows.first() else 0
        blocks._split(rows, FIRST)
        return blocks

    def add(self, keys: Sequence[bytes], change: int) -> None:
        """Count created (`change` = 1) or deleted (-1) rows. The keys must be sorted."""
        if not keys:
            return
        first, last = (bisect_right(self._starts, key) for key in (keys[0], keys[-1]))
        # The keys span several blocks, so halve them until each part lies in one block.
        if first != last:
            middle = len(keys) // 2
            self.add(keys[:middle], change)
            self.add(keys[middle:], change)
            return
        start = self._starts[first - 1]
        self._counts[start] += change * len(keys)
        self._changed.add(start)

    def write(self, rows: lmdb.Cursor, blocks: lmdb.Cursor) -> None:
        """Write the changed blocks, in the same transaction as the rows."""
        for start in list(self._changed):
            if self._counts[start] > MAX_ROWS_PER_BLOCK:
                self._split(rows, start)
            elif not self._counts[start] and start != FIRST:
                del self._counts[start]
                del self._starts[bisect_right(self._starts, start) - 1]
        changed = sorted(self._changed)
        self._changed.clear()
        live = [start for start in changed if start in self._counts]
        records, _ = encode_rows(live, [self._counts[start] for start in live])
        blocks.putmulti(zip(live, records, strict=True))
        for start in changed:
            if start not in self._counts and blocks.set_key(start):
                blocks.delete()

    def _split(self, rows: lmdb.Cursor, start: bytes) -> None:
        """Split an oversized block into blocks of half the maximum size."""
        size = ROWS_PER_SPLIT_BLOCK
        while self._counts[start] > MAX_ROWS_PER_BLOCK:
            rows.set_range(start)
            next_start = bytes(next(islice(rows.iternext(values=False), size, None)))
            insort(self._starts, next_start)
            self._counts[next_start] = self._counts[start] - size
            self._counts[start] = size
            self._changed.add(next_start)
            start = next_start


def count_between(
    rows: lmdb.Cursor, blocks: lmdb.Cursor, start: bytes, end: bytes | None, charge: Callable[[int], None]
) -> int:
    """Return the number of rows with start ≤ key < end (None: unbounded). Only the partial blocks at both
    ends are counted row by row. `charge` is called with the amount of work as it proceeds, and may raise."""
    between: list[tuple[bytes, bytes]] = []
    if blocks.set_range(start or FIRST):
        for key, record in blocks.iternext():
            if end is not None and bytes(key) >= end:
                break
            charge(1)
            between.append((bytes(key), bytes(record)))
    if not between:
        return count_by_one(rows, start, end, charge)
    keys, records = columns(between)
    counts = decode_rows("blocks", keys, records)
    if end is not None:
        counts[-1] = count_by_one(rows, keys[-1], end, charge)
    return sum(counts) + count_by_one(rows, start, keys[0], charge)


def bounds_around(blocks: lmdb.Cursor, key: bytes) -> tuple[bytes, bytes | None] | None:
    """Return the first key of the block that contains `key`, and that of the next block, if any. Return None
    if the table was written in a format without blocks, and has none yet."""
    if not blocks.set_range(max(key, FIRST)):
        return (bytes(blocks.key()), None) if blocks.last() else None
    found = bytes(blocks.key())
    if found == max(key, FIRST):
        return found, bytes(blocks.key()) if blocks.next() else None
    return bytes(blocks.key()) if blocks.prev() else FIRST, found


def starts_between(blocks: lmdb.Cursor, start: bytes, end: bytes | None) -> list[bytes]:
    """Return the first keys of blocks, for start < key < end."""
    if not blocks.set_range(start + b"\0"):
        return []
    keys = map(bytes, blocks.iternext(values=False))
    return list(keys if end is None else takewhile(end.__gt__, keys))


def count_by_one(rows: lmdb.Cursor, start: bytes, end: bytes | None, charge: Callable[[int], None]) -> int:
    """Count the rows with start ≤ key < end by walking them."""
    if not (rows.set_range(start) if start else rows.first()):
        return 0
    keys = cast("Iterator[bytes]", rows.iternext(values=False))
    count = 0
    while part := list(islice(keys, ROWS_PER_CALL)):
        charge(len(part) // KEYS_COUNTED_PER_ROW)
        if end is not None and part[-1] >= end:
            return count + bisect_left(part, end)
        count += len(part)
    return count
