"""How many rows a table has between two keys, without a look at each: the rows in blocks, with their numbers.

The blocks of a table are rows of a table of their own: first key -> number of rows. They change only when
rows come or go, and are committed together with them. The thread that commits the tables owns `Blocks`;
readers see those of their own snapshot.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, cast

from raftd.store.errors import CorruptRecord
from raftd.store.limits import MAX_ROWS_PER_BLOCK, ROWS_PER_CALL
from raftd.store.tables.row_encoding import columns, decode_row, decode_rows, encode_rows

if TYPE_CHECKING:
    import lmdb

FIRST: Final = b"\0"
"""Where the first block begins: no row's key is lower."""


class Blocks:
    """Invariant: `_starts` has the keys of `_counts`, in order, and the first is FIRST."""

    def __init__(self, counts: dict[bytes, int]) -> None:
        self._counts = counts
        self._starts = sorted(counts)
        self._changed: set[bytes] = set()

    @classmethod
    def load(cls, table: str, rows: "lmdb.Cursor", blocks: "lmdb.Cursor", total: int) -> "Blocks":
        """Load the blocks. Count the rows if these have others: an earlier release has written them."""
        found = [(bytes(key), bytes(record)) for key, record in blocks]
        counts = {key: decode_row(f"blocks of {table}", key, record) for key, record in found}
        # A disk that loses synced writes may leave another table's page here, with valid checksums.
        if not all(isinstance(count, int) for count in counts.values()):
            raise CorruptRecord(f"blocks of {table}", "", "a record is not a count")
        if counts and sum(counts.values()) == total:
            return cls(counts)
        return cls.counted(rows)

    @classmethod
    def counted(cls, rows: "lmdb.Cursor") -> "Blocks":
        made = cls({FIRST: 0})
        made._changed.add(FIRST)
        made._counts[FIRST] = sum(1 for _ in rows.iternext(values=False)) if rows.first() else 0
        made._split(rows, FIRST)
        return made

    def add(self, keys: Sequence[bytes], change: int) -> None:
        """Note that rows have come (1) or gone (-1); their keys are in order."""
        if not keys:
            return
        first, last = (bisect_right(self._starts, key) for key in (keys[0], keys[-1]))
        if first != last:
            middle = len(keys) // 2
            self.add(keys[:middle], change)
            self.add(keys[middle:], change)
            return
        start = self._starts[first - 1]
        self._counts[start] += change * len(keys)
        self._changed.add(start)

    def write(self, rows: "lmdb.Cursor", blocks: "lmdb.Cursor") -> None:
        """Write the blocks that have changed, in the transaction that has the rows."""
        for start in list(self._changed):
            if self._counts[start] > MAX_ROWS_PER_BLOCK:
                self._split(rows, start)
            elif not self._counts[start] and start != FIRST:
                del self._counts[start]
                del self._starts[bisect_right(self._starts, start) - 1]
        changed = sorted(self._changed)
        self._changed.clear()
        there = [start for start in changed if start in self._counts]
        records, _ = encode_rows(there, [self._counts[start] for start in there])
        blocks.putmulti(zip(there, records, strict=True))
        for start in changed:
            if start not in self._counts and blocks.set_key(start):
                blocks.delete()

    def _split(self, rows: "lmdb.Cursor", start: bytes) -> None:
        """Split a block into halves of the greatest size."""
        size = MAX_ROWS_PER_BLOCK // 2
        while self._counts[start] > MAX_ROWS_PER_BLOCK:
            rows.set_range(start)
            next_start = bytes(next(islice(rows.iternext(values=False), size, None)))
            insort(self._starts, next_start)
            self._counts[next_start] = self._counts[start] - size
            self._counts[start] = size
            self._changed.add(next_start)
            start = next_start


def count_between(rows: "lmdb.Cursor", blocks: "lmdb.Cursor", start: bytes, end: bytes | None) -> int:
    """Return the number of rows with start ≤ key < end (None: no end): those of whole blocks together, the
    others one by one."""
    between: list[tuple[bytes, bytes]] = []
    if blocks.set_range(start or FIRST):
        for key, record in blocks.iternext():
            if end is not None and bytes(key) >= end:
                break
            between.append((bytes(key), bytes(record)))
    if not between:
        return count_by_one(rows, start, end)
    keys, records = columns(between)
    counts = decode_rows("blocks", keys, records)
    if end is not None:
        counts[-1] = count_by_one(rows, keys[-1], end)
    return sum(counts) + count_by_one(rows, start, keys[0])


def bounds_around(blocks: "lmdb.Cursor", key: bytes) -> tuple[bytes, bytes | None] | None:
    """Return the first key of the block in which this key belongs, and that of the next block if there is
    one. Return None if there are no blocks yet: an earlier release has written the table."""
    if not blocks.set_range(max(key, FIRST)):
        return (bytes(blocks.key()), None) if blocks.last() else None
    found = bytes(blocks.key())
    if found == max(key, FIRST):
        return found, bytes(blocks.key()) if blocks.next() else None
    return bytes(blocks.key()) if blocks.prev() else FIRST, found


def starts_between(blocks: "lmdb.Cursor", start: bytes, end: bytes | None) -> list[bytes]:
    """Return the first keys of the blocks that begin with start < key < end."""
    if not blocks.set_range(start + b"\0"):
        return []
    keys = map(bytes, blocks.iternext(values=False))
    return list(keys if end is None else takewhile(end.__gt__, keys))


def count_by_one(rows: "lmdb.Cursor", start: bytes, end: bytes | None) -> int:
    """The same for a table without blocks."""
    if not (rows.set_range(start) if start else rows.first()):
        return 0
    keys = cast("Iterator[bytes]", rows.iternext(values=False))
    count = 0
    while part := list(islice(keys, ROWS_PER_CALL)):
        if end is not None and part[-1] >= end:
            return count + bisect_left(part, end)
        count += len(part)
    return count
