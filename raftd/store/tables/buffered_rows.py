"""One table's rows in the change buffer, as of one LMDB commit, and how readers merge them with the table.

A *change* is one byte for its kind, followed by the row's new record. `raftd.store.tables.change_buffer`
creates the changes.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from raftd.store.limits import ROWS_PER_BUCKET
from raftd.store.tables.row_encoding import decode_row

DELETED: Final = b"\0"
REPLACED: Final = b"\1"
CREATED: Final = b"\2"
"""The kinds of change, relative to the table's own pages."""

_Columns = tuple[Sequence[bytes], Sequence[Any]]


def record_of(change: bytes) -> bytes | None:
    """Return the row's record, or None if it is deleted."""
    return change[1:] or None


def value_of(table: str, key: bytes, change: bytes) -> Any:
    """Return the row's value, or None if it is deleted. Raises CorruptRecord."""
    return None if change == DELETED else decode_row(table, key, change[1:])


def _growth_of(change: bytes) -> int:
    """Return -1 for DELETED, 0 for REPLACED and 1 for CREATED."""
    return change[0] - REPLACED[0]


class BufferedRows:
    """A sorted map from keys to changes, which is cheap to copy: it consists of small buckets, and a change
    replaces its bucket. Threads may share a copy that nobody changes.

    Invariant: `_starts` holds the lowest possible key of each bucket, in order, beginning with b"".
    """

    def __init__(self) -> None:
        self.count = 0
        self._starts = [b""]
        self._buckets: list[dict[bytes, bytes]] = [{}]
        self._growths = [0]
        """For each bucket: the number of rows that its changes create, minus the number that they delete."""

    def copy(self) -> BufferedRows:
        rows = BufferedRows()
        rows.count = self.count
        rows._starts, rows._buckets, rows._growths = self._starts[:], self._buckets[:], self._growths[:]
        return rows

    def get(self, key: bytes) -> bytes | None:
        return self._buckets[self._bucket_number_of(key)].get(key)

    def last_key(self) -> bytes:
        return max(self._buckets[-1], default=b"")

    def set(self, key: bytes, change: bytes | None) -> None:
        """Replace a key's change; None removes it."""
        number = self._bucket_number_of(key)
        bucket = self._buckets[number] = self._buckets[number].copy()
        if key in bucket:
            self.count -= 1
            self._growths[number] -= _growth_of(bucket.pop(key))
        if change is not None:
            bucket[key] = change
            self.count += 1
            self._growths[number] += _growth_of(change)
        if len(bucket) > ROWS_PER_BUCKET:
            self._split(number)
        elif number and not bucket:
            del self._starts[number], self._buckets[number], self._growths[number]

    def between(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys with start ≤ key < end in order, with their changes."""
        for number in range(self._bucket_number_of(start), len(self._buckets)):
            bucket = self._buckets[number]
            for key in sorted(bucket):
                if end is not None and key >= end:
                    return
                if key >= start:
                    yield key, bucket[key]

    def growth_between(self, start: bytes, end: bytes | None) -> int:
        """Return by how many rows the changes make a range larger than it is in the table's own pages."""
        if end is not None and end <= start:
            return 0
        first = self._bucket_number_of(start)
        last = len(self._buckets) if end is None else self._bucket_number_of(end)
        growth = sum(self._growths[first:last]) - self._growth_before(first, start)
        return growth if end is None else growth + self._growth_before(last, end)

    def laid_over(
        self,
        table: str,
        batches: Iterator[_Columns],
        start: bytes,
        end: bytes | None,
        reverse: bool,
        charge: Callable[[int], None],
    ) -> Iterator[_Columns]:
        """Given batches of a range from the table's own pages, yield the range's current rows. `charge` is
        called with the amount of work, and may raise."""
        for keys, values in batches:
            if reverse:
                changes, end = self.between(keys[-1], end), keys[-1]
            else:
                changes, start = self.between(start, keys[-1] + b"\0"), keys[-1] + b"\0"
            yield from _changed(table, (keys, values), changes, reverse, charge)
        yield from _changed(table, ((), ()), self.between(start, end), reverse, charge)

    def _bucket_number_of(self, key: bytes) -> int:
        return bisect_right(self._starts, key) - 1

    def _growth_before(self, number: int, end: bytes) -> int:
        return sum([_growth_of(change) for key, change in self._buckets[number].items() if key < end])

    def _split(self, number: int) -> None:
        rows = sorted(self._buckets[number].items())
        middle = len(rows) // 2
        halves = [dict(rows[:middle]), dict(rows[middle:])]
        self._starts.insert(number + 1, rows[middle][0])
        self._buckets[number : number + 1] = halves
        self._growths[number : number + 1] = [sum(map(_growth_of, half.values())) for half in halves]


def _changed(
    table: str,
    batch: _Columns,
    changes: Iterator[tuple[bytes, bytes]],
    reverse: bool,
    charge: Callable[[int], None],
) -> Iterator[_Columns]:
    """Yield a batch with these changes made, unless that leaves it empty."""
    keys, values = batch
    changed: dict[bytes, Any] = {}
    for key, change in changes:
        charge(1)
        changed[key] = value_of(table, key, change)
    if changed:
        rows = dict(zip(keys, values, strict=True))
        rows.update(changed)
        keys = sorted([key for key, value in rows.items() if value is not None], reverse=reverse)
        values = [rows[key] for key in keys]
    if keys:
        yield keys, values
