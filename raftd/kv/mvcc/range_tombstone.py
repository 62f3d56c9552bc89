"""What is left of a deletion in steps: which rows are still to go, and where other rows stand meanwhile.

`raftd.kv.mvcc.lazy_delete` removes the rows, `raftd.kv.mvcc.masked_view` shows the tables without them.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from heapq import merge
from itertools import chain, compress
from operator import add, itemgetter
from typing import Any, Final, Self

from raftd.kv.schema.key_encoding import KEYS
from raftd.kv.schema.lease_rows import LEASE_KEYS, find_lease, lease_key, lease_of, physical_of
from raftd.kv.schema.metadata import FIELDS_OF_RANGE
from raftd.kv.schema.tables import Reader, in_columns
from raftd.kv.schema.version_rows import Live, place_of

_AREA: Final = 1 << 63
AREAS: Final = _AREA.to_bytes(8, "big")
"""All rows of `keys` from here on stand in the area of a deletion."""
_PAST_ALL_AREAS: Final = b"\xff" * (len(AREAS) + 1)

Columns = Iterator[tuple[Sequence[bytes], Sequence[Any]]]


@dataclass(frozen=True, slots=True)
class Tombstone(ABC):
    """A later deletion may enclose the rows of this one: the oldest is carried out first."""

    revision: int
    sub: int
    """The sub-revision of the next key's deletion."""
    start: bytes
    end: bytes
    """The rows that are to go stand in `keys` between these two."""

    def row(self) -> tuple[Any, ...]:
        """Return the element of `State.deletions`."""
        return self.revision, self.sub, self.start, self.end

    def rest(self, start: bytes, gone: int) -> Self:
        """Return what is left once the rows before `start` are gone."""
        return replace(self, sub=self.sub + gone, start=start)

    @property
    def area(self) -> bytes:
        """What is written in the place of a row that is to go stands apart: behind this prefix in `keys`, and
        after the lease in `lease_keys`. It has the form of a trie node's id that no node ever gets."""
        return (_AREA | self.revision).to_bytes(len(AREAS), "big")

    def makes(self, place: bytes) -> bool:
        """True if a key's deletion will stand there that is not written yet."""
        return place_of(self.revision, self.sub) <= place < place_of(self.revision + 1, 0)

    # The rows of `keys` that are to go. `reader` shows older deletions as done.

    @abstractmethod
    def columns_to_go(self, reader: Reader, start: bytes, end: bytes) -> Columns:
        """Yield those between two rows, as `Reader.scan_columns` does."""

    @abstractmethod
    def scan_to_go(
        self, reader: Reader, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Live]]: ...

    @abstractmethod
    def count_to_go(self, reader: Reader, start: bytes, end: bytes) -> int: ...

    # The rows that are there once the deletion is done.

    def get_all(self, reader: Reader, table: str, keys: Sequence[bytes]) -> list[Any]:
        """Return the values of rows of `keys` or `lease_keys`."""
        return reader.get_all(table, self.places(reader, table, keys))

    def places(self, reader: Reader, table: str, keys: Sequence[bytes]) -> list[bytes]:
        """Return the keys under which rows of `keys` or `lease_keys` are found until then."""
        if table == KEYS:
            return self._places(reader, keys)
        rows = self._places(reader, list(map(physical_of, keys)))
        return list(map(add, map(lease_of, keys), rows))

    @abstractmethod
    def _places(self, reader: Reader, keys: Sequence[bytes]) -> list[bytes]:
        """The same for rows of `keys`."""

    @abstractmethod
    def scan_keys(
        self, reader: Reader, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]: ...

    @abstractmethod
    def columns_of_keys(self, reader: Reader, start: bytes, end: bytes | None) -> Columns: ...

    @abstractmethod
    def count_keys(self, reader: Reader, start: bytes, end: bytes | None) -> int: ...

    def scan_lease_keys(
        self, reader: Reader, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        lease = lease_of(start)
        if end is not None and lease_of(end) == lease:
            if physical_of(start) >= AREAS:  # asked for by the reader of a later deletion
                return reader.scan(LEASE_KEYS, start, end, reverse)
            return self._scan_lease(reader, lease, physical_of(start), physical_of(end), reverse)
        rows = []
        for key, value in reader.scan(LEASE_KEYS, b"", None):
            if physical_of(key).startswith(self.area):
                key = lease_of(key) + physical_of(key).removeprefix(self.area)
            elif self._detaches(reader, key):
                continue
            if start <= key and (end is None or key < end):
                rows.append((key, value))
        return iter(sorted(rows, reverse=reverse))

    @abstractmethod
    def _scan_lease(
        self, reader: Reader, lease: bytes, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        """Yield the rows of a lease in `lease_keys`, between these rows of `keys`."""

    @abstractmethod
    def _detaches(self, reader: Reader, key: bytes) -> bool:
        """True if a row of `lease_keys`, which does not stand in the area, is to go."""


@dataclass(frozen=True, slots=True)
class RangeTombstone(Tombstone):
    """All rows between `start` and `end` go."""

    def columns_to_go(self, reader: Reader, start: bytes, end: bytes) -> Columns:
        return reader.scan_columns(KEYS, start, end)

    def scan_to_go(
        self, reader: Reader, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Live]]:
        return reader.scan(KEYS, start, end, reverse)

    def count_to_go(self, reader: Reader, start: bytes, end: bytes) -> int:
        return reader.count_between(KEYS, start, end)

    def _places(self, reader: Reader, keys: Sequence[bytes]) -> list[bytes]:
        return [self.area + key if self.start <= key < self.end else key for key in keys]

    def scan_keys(
        self, reader: Reader, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        pieces = self._pieces(start, end)
        return chain.from_iterable(
            _without(prefix, reader.scan(KEYS, *bounds, reverse))
            for prefix, bounds in (reversed(pieces) if reverse else pieces)
        )

    def columns_of_keys(self, reader: Reader, start: bytes, end: bytes | None) -> Columns:
        for prefix, bounds in self._pieces(start, end):
            for keys, values in reader.scan_columns(KEYS, *bounds):
                yield [key.removeprefix(prefix) for key in keys] if prefix else keys, values

    def count_keys(self, reader: Reader, start: bytes, end: bytes | None) -> int:
        return sum(reader.count_between(KEYS, *bounds) for _, bounds in self._pieces(start, end))

    def _scan_lease(
        self, reader: Reader, lease: bytes, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        pieces = self._pieces(start, end)
        return chain.from_iterable(
            ((lease + row, value) for row, value in _without(lease + prefix, rows))
            for prefix, (low, high) in (reversed(pieces) if reverse else pieces)
            for rows in [reader.scan(LEASE_KEYS, lease + low, lease + high, reverse)]
        )

    def _detaches(self, reader: Reader, key: bytes) -> bool:
        return self.start <= physical_of(key) < self.end

    def _pieces(self, start: bytes, end: bytes | None) -> list[tuple[bytes, tuple[bytes, bytes]]]:
        """Return where the rows of `keys` between two of them are, in order: prefixes that they have there,
        and bounds."""
        if start >= AREAS:  # asked for by the reader of a later deletion
            return [(b"", (start, _PAST_ALL_AREAS if end is None else end))]
        end = AREAS if end is None else min(end, AREAS)
        low, high = max(start, self.start), min(end, self.end)
        pieces = [
            (b"", (start, min(end, self.start))),
            (self.area, (self.area + low, self.area + high)),
            (b"", (max(start, self.end), end)),
        ]
        return [(prefix, bounds) for prefix, bounds in pieces if is_range(*bounds)]


@dataclass(frozen=True, slots=True)
class LeaseTombstone(Tombstone):
    """Only rows go that were attached to a lease when it ended. Others between them stay, also if its id has
    been granted again and they are attached to that."""

    lease_id: int

    def row(self) -> tuple[Any, ...]:
        return self.revision, self.sub, self.start, self.end, self.lease_id

    def columns_to_go(self, reader: Reader, start: bytes, end: bytes) -> Columns:
        for rows, _ in reader.scan_columns(LEASE_KEYS, self._lease + start, self._lease + end):
            physicals = list(map(physical_of, rows))
            lives = reader.get_all(KEYS, physicals)
            gone = list(map(self._goes, lives))
            if any(gone):
                yield list(compress(physicals, gone)), list(compress(lives, gone))

    def scan_to_go(
        self, reader: Reader, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Live]]:
        for row, _ in reader.scan(LEASE_KEYS, self._lease + start, self._lease + end, reverse):
            if self._goes(live := reader.get(KEYS, physical_of(row))):
                yield physical_of(row), live

    def count_to_go(self, reader: Reader, start: bytes, end: bytes) -> int:
        if find_lease(reader, self.lease_id) is None:
            return reader.count_between(LEASE_KEYS, self._lease + start, self._lease + end)
        return sum(len(rows) for rows, _ in self.columns_to_go(reader, start, end))

    def get_all(self, reader: Reader, table: str, keys: Sequence[bytes]) -> list[Any]:
        if table != KEYS:
            return Tombstone.get_all(self, reader, table, keys)
        # Each reader asks that of the deletion before: two questions here would be 256 with eight under way.
        values = reader.get_all(KEYS, keys)
        gone = list(map(self._goes, values))
        if not any(gone):
            return values
        written = iter(reader.get_all(KEYS, [self.area + key for key in compress(keys, gone)]))
        return [next(written) if goes else value for goes, value in zip(gone, values, strict=True)]

    def _places(self, reader: Reader, keys: Sequence[bytes]) -> list[bytes]:
        there = reader.get_all(KEYS, keys)
        return [self.area + key if self._goes(row) else key for key, row in zip(keys, there, strict=True)]

    def scan_keys(
        self, reader: Reader, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        there = reader.scan(KEYS, start, _before_areas(start, end), reverse)
        stay = ((key, live) for key, live in there if not self._goes(live))
        written = self._written(start, end)
        if written is None:
            return stay
        apart = _without(self.area, reader.scan(KEYS, *written, reverse))
        return merge(stay, apart, key=itemgetter(0), reverse=reverse)

    def columns_of_keys(self, reader: Reader, start: bytes, end: bytes | None) -> Columns:
        written = self._written(start, end)
        if written is not None and next(reader.scan(KEYS, *written), None) is not None:
            yield from in_columns(self.scan_keys(reader, start, end, reverse=False))
            return
        for keys, values in reader.scan_columns(KEYS, start, _before_areas(start, end)):
            stay = [not self._goes(value) for value in values]
            if any(stay):
                yield list(compress(keys, stay)), list(compress(values, stay))

    def count_keys(self, reader: Reader, start: bytes, end: bytes | None) -> int:
        count = reader.count_between(KEYS, start, _before_areas(start, end))
        if (written := self._written(start, end)) is not None:
            low, high = (bound.removeprefix(self.area) for bound in written)
            count += reader.count_between(KEYS, *written) - self.count_to_go(reader, low, high)
        return count

    def _scan_lease(
        self, reader: Reader, lease: bytes, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        there = reader.scan(LEASE_KEYS, lease + start, lease + min(end, AREAS), reverse)
        if lease == self._lease:
            there = ((key, value) for key, value in there if not self._detaches(reader, key))
        written = self._written(start, end)
        if written is None:
            return there
        low, high = written
        apart = reader.scan(LEASE_KEYS, lease + low, lease + high, reverse)
        in_place = ((lease + row, value) for row, value in _without(lease + self.area, apart))
        return merge(there, in_place, reverse=reverse)

    def _detaches(self, reader: Reader, key: bytes) -> bool:
        return lease_of(key) == self._lease and self._goes(reader.get(KEYS, physical_of(key)))

    @property
    def _lease(self) -> bytes:
        return lease_key(self.lease_id)

    def _goes(self, value: Live | bytes | None) -> bool:
        """True if a row of `keys` is to go, given its value; a link's is its bytes."""
        if value is None or isinstance(value, bytes):
            return False
        _, mod_revision, _, _, lease_id = value
        return lease_id == self.lease_id and mod_revision < self.revision

    def _written(self, start: bytes, end: bytes | None) -> tuple[bytes, bytes] | None:
        """Return where in the area the rows between these two stand; None if there can be none."""
        low, high = max(start, self.start), self.end if end is None else min(end, self.end)
        return (self.area + low, self.area + high) if is_range(low, high) else None


def unfinished(row: tuple[Any, ...]) -> Tombstone:
    """Return an element of `State.deletions` as an object."""
    return RangeTombstone(*row) if len(row) == FIELDS_OF_RANGE else LeaseTombstone(*row)


def is_range(start: bytes, end: bytes | None) -> bool:
    """True if there can be a key with start ≤ key < end."""
    return end is None or start < end


def _before_areas(start: bytes, end: bytes | None) -> bytes | None:
    """Return the end of the rows outside of areas; but the reader of a later deletion may ask for its own."""
    return end if start >= AREAS else AREAS if end is None else min(end, AREAS)


def _without(prefix: bytes, rows: Iterator[tuple[bytes, Any]]) -> Iterator[tuple[bytes, Any]]:
    return ((key.removeprefix(prefix), value) for key, value in rows) if prefix else rows
