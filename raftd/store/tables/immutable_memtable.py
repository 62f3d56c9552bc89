"""Rows of one table on their way to LMDB; they no longer change.

Each LMDB call looks for its row, copies the page if this transaction has not touched it, and gives up the
GIL. So rows are sorted, encoded and handed over by columns. `raftd.store.tables.memtable` makes these
objects.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, pairwise, repeat
from math import isqrt
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftd.store.limits import MAX_CACHED_RECORD_BYTES, MAX_CACHED_RECORDS, ROWS_PER_CALL, SORT_CHUNK_KEYS
from raftd.store.tables.checksum import TableChecksum
from raftd.store.tables.row_counts import Blocks
from raftd.store.tables.row_encoding import columns, crcs_of, encode_rows

if TYPE_CHECKING:
    import lmdb


_T = TypeVar("_T")
_key_of: Final[Callable[[tuple[bytes, Any]], bytes]] = itemgetter(0)
_NOT_READ: Final = -1
"""Stands for a CRC."""


class ImmutableMemtable:
    """`inserted` are rows that LMDB lacks, `changed` others, with None for one to be deleted. `crcs` are
    those of records that were read meanwhile, None for a missing one. `large` are the keys of rows that are
    not worth their memory once they are written."""

    __slots__ = ("changed", "crcs", "inserted", "large")

    def __init__(
        self, inserted: dict[bytes, Any], changed: dict[bytes, Any], crcs: dict[bytes, int | None]
    ) -> None:
        self.inserted = inserted
        self.changed = changed
        self.crcs = crcs
        self.large: list[bytes] = []

    def clear(self) -> None:
        """Let the rows go, now that they are committed. Those of many such objects, freed together, would
        hold up all other threads."""
        self.inserted, self.changed, self.crcs = {}, {}, {}

    def write(self, cursor: "lmdb.Cursor", checksum: TableChecksum, blocks: Blocks | None) -> None:
        """Write all rows through a cursor of the table, and update the table's tally and its blocks, if it is
        a counted one."""
        self._insert(cursor, checksum, blocks)
        # Records are made in the order of the changes, in which the objects lie in memory, and then sorted.
        rows: list[tuple[bytes, bytes]] = []
        new: list[tuple[bytes, None]] = []
        deleted: list[tuple[bytes, None]] = []
        their_keys, their_values = iter(self.changed), iter(self.changed.values())
        while keys := list(islice(their_keys, ROWS_PER_CALL)):
            values = list(islice(their_values, ROWS_PER_CALL))
            if not all(values):  # one may also be 0, which does no harm here
                deleted += [(key, None) for key, value in zip(keys, values, strict=True) if value is None]
                keys = [key for key, value in zip(keys, values, strict=True) if value is not None]
                values = [value for value in values if value is not None]
            before = self._crcs_before(cursor, checksum, keys)
            if not all(before):
                new += [(key, None) for key, crc in zip(keys, before, strict=True) if crc is None]
            checksum.hash -= sum(filter(None, before))
            rows += self._sealed(checksum, keys, values)
        if not self._is_remembered or len(checksum.crcs) > MAX_CACHED_RECORDS:
            checksum.crcs.clear()
        for ordered in _parts(in_order(rows)):
            cursor.putmulti(ordered)
        for part in _parts(in_order(new)):
            checksum.keys += len(part)
            if blocks is not None:
                blocks.add(columns(part)[0], 1)
        for part in _parts(in_order(deleted)):
            gone = self._delete(cursor, checksum, columns(part)[0])
            if blocks is not None:
                blocks.add(gone, -1)

    @property
    def _is_remembered(self) -> bool:
        """True if the tally is to keep the CRCs of the changed rows: of very many, few change again soon."""
        return len(self.changed) <= MAX_CACHED_RECORDS // 2

    def _insert(self, cursor: "lmdb.Cursor", checksum: TableChecksum, blocks: Blocks | None) -> None:
        if not self.inserted:
            return
        rows = list(in_order(self.inserted.items()))
        # A table that only grows at its end gets full pages, and LMDB need not look for the place.
        at_end = not cursor.last() or bytes(cursor.key()) < rows[0][0]
        for part in _parts(rows):
            keys, values = columns(part)
            records, crcs = encode_rows(keys, values)
            new = zip(keys, records, strict=True)
            consumed, added = cursor.putmulti(new, overwrite=False, append=at_end)
            assert added == consumed == len(keys), f"{consumed - added} of {len(keys)} new rows were there"
            checksum.hash += sum(crcs)
            if blocks is not None:
                blocks.add(keys, 1)
        checksum.keys += len(rows)

    def _crcs_before(
        self, cursor: "lmdb.Cursor", checksum: TableChecksum, keys: Sequence[bytes]
    ) -> list[int | None]:
        """Return the CRCs of the present records of these keys; None for a missing one."""
        crcs = list(map(self.crcs.get, keys, map(checksum.crcs.get, keys, repeat(_NOT_READ))))
        if _NOT_READ not in crcs:
            return crcs
        not_read = sorted(key for key, crc in zip(keys, crcs, strict=True) if crc == _NOT_READ)
        found, records = columns([(bytes(key), bytes(it)) for key, it in cursor.getmulti(not_read)])
        read = dict(zip(found, crcs_of(records), strict=True))
        return [read.get(key) if crc == _NOT_READ else crc for key, crc in zip(keys, crcs, strict=True)]

    def _sealed(
        self, checksum: TableChecksum, keys: Sequence[bytes], values: Sequence[Any]
    ) -> Iterable[tuple[bytes, bytes]]:
        """Return the keys with their records, and add these to the tally."""
        records, crcs = encode_rows(keys, values)
        checksum.hash += sum(crcs)
        if self._is_remembered:
            checksum.crcs.update(zip(keys, crcs, strict=True))
        if max(map(len, records), default=0) > MAX_CACHED_RECORD_BYTES:
            rows = zip(keys, records, strict=True)
            self.large += [key for key, record in rows if len(record) > MAX_CACHED_RECORD_BYTES]
        return zip(keys, records, strict=True)

    def _delete(
        self, cursor: "lmdb.Cursor", checksum: TableChecksum, keys: Sequence[bytes]
    ) -> Sequence[bytes]:
        """Delete rows, and return the keys of those that were there: some have come and gone since the last
        commit."""
        if not checksum.crcs.keys().isdisjoint(keys):
            for key in keys:
                checksum.crcs.pop(key, None)
        there = zip(keys, map(cursor.pop, keys), strict=True)
        gone, records = columns([(key, bytes(record)) for key, record in there if record is not None])
        checksum.hash -= sum(crcs_of(records))
        checksum.keys -= len(gone)
        return gone


TableChanges = Mapping[str, ImmutableMemtable]
"""Frozen rows by table."""


def in_order(rows: Iterable[tuple[bytes, _T]]) -> Iterator[tuple[bytes, _T]]:
    """Sort rows by their keys, of which no two are equal, in calls that hold the GIL only briefly."""
    unsorted = iter(rows)
    parts = list(iter(lambda: sorted(islice(unsorted, SORT_CHUNK_KEYS), key=_key_of), []))
    if all(part[-1][0] < following[0][0] for part, following in pairwise(parts)):
        return chain.from_iterable(parts)
    # Between two borders a part has at most so many rows as the sample takes steps there, times the step.
    step = isqrt(SORT_CHUNK_KEYS)
    sample = sorted(key for part in parts for key, _ in part[::step])
    cuts = []
    for part in parts:
        places = [bisect_left(part, border, key=_key_of) for border in sample[step::step]]
        cuts.append(pairwise([0, *places, len(part)]))
    return _joined(parts, zip(*cuts, strict=True))


def _joined(
    parts: Sequence[Sequence[tuple[bytes, _T]]], cuts: Iterable[Sequence[tuple[int, int]]]
) -> Iterator[tuple[bytes, _T]]:
    """Yield the rows of ordered parts in order, given what each part has between two borders."""
    for pieces in cuts:
        # Each piece is in order already, which `sorted` makes use of.
        yield from sorted(
            chain.from_iterable([part[low:high] for part, (low, high) in zip(parts, pieces, strict=True)]),
            key=_key_of,
        )


def _parts(items: Iterable[_T]) -> Iterator[list[_T]]:
    """Yield the items in parts, so that no call holds the GIL for long."""
    rest = iter(items)
    return iter(lambda: list(islice(rest, ROWS_PER_CALL)), [])
