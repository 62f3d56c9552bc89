"""Range tombstones: which rows a lazy deletion has yet to remove, and where new rows are staged meanwhile.

`raftd.kv.mvcc.lazy_delete` removes the rows; `raftd.kv.mvcc.masked_view` hides them until then.

A *pending* row is one that the deletion has yet to remove. A write to its key cannot replace it, and is
*staged* instead: stored under the deletion's `staging_prefix`.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from heapq import merge
from itertools import chain, compress
from operator import add, itemgetter
from typing import Any, Final, Self

from raftd.kv.schema.key_encoding import KEYS
from raftd.kv.schema.lease_rows import LEASE_KEYS, encoded_key_of, find_lease, lease_key, lease_of
from raftd.kv.schema.metadata import FIELDS_OF_RANGE
from raftd.kv.schema.tables import Reader, in_columns
from raftd.kv.schema.version_rows import KeyRow, revision_key_of

_STAGING_BIT: Final = 1 << 63
STAGING_START: Final = _STAGING_BIT.to_bytes(8, "big")
"""All rows of `keys` from this key on are staged rows of some deletion."""
_STAGING_END: Final = b"\xff" * (len(STAGING_START) + 1)

Columns = Iterator[tuple[Sequence[bytes], Sequence[Any]]]


@dataclass(frozen=True, slots=True)
class Tombstone(ABC):
    """The unfinished part of a deletion. A later deletion may cover the same rows; the oldest runs first."""

    revision: int
    sub: int
    """The sub-revision of the next per-key tombstone."""
    start: bytes
    end: bytes
    """With `start`: the bounds of the pending rows in `keys`."""

    def row(self) -> tuple[Any, ...]:
        """Return the tombstone as an element of `State.deletions`."""
        return self.revision, self.sub, self.start, self.end

    def rest(self, start: bytes, removed_count: int) -> Self:
        """Return what remains after the `removed_count` rows before `start` have been removed."""
        return replace(self, sub=self.sub + removed_count, start=start)

    @property
    def staging_prefix(self) -> bytes:
        """The prefix under which a write to a pending row is stored: at the start of the key in `keys`, and
        after the lease id in `lease_keys`. It has the form of a trie node id that is never assigned."""
        return (_STAGING_BIT | self.revision).to_bytes(len(STAGING_START), "big")

    def will_write(self, revision_key: bytes) -> bool:
        """Return True if the revision key belongs to a per-key tombstone that has not been written yet."""
        return (
            revision_key_of(self.revision, self.sub) <= revision_key < revision_key_of(self.revision + 1, 0)
        )

    # The pending rows of `keys`. `reader` masks all older deletions.

    @abstractmethod
    def pending_columns(self, reader: Reader, start: bytes, end: bytes) -> Columns:
        """Yield the pending rows between two bounds, as `Reader.scan_columns` does."""

    @abstractmethod
    def scan_pending(
        self, reader: Reader, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, KeyRow]]: ...

    @abstractmethod
    def count_pending(self, reader: Reader, start: bytes, end: bytes) -> int: ...

    # The rows that remain when the deletion has finished.

    def get_all(self, reader: Reader, table: str, keys: Sequence[bytes]) -> list[Any]:
        """Return the values of rows of `keys` or `lease_keys`."""
        return reader.get_all(table, self.stored_keys(reader, table, keys))

    def stored_keys(self, reader: Reader, table: str, keys: Sequence[bytes]) -> list[bytes]:
        """Return the keys under which these rows of `keys` or `lease_keys` are stored until the deletion has
        finished."""
        if table == KEYS:
            return self._stored_keys(reader, keys)
        rows = self._stored_keys(reader, list(map(encoded_key_of, keys)))
        return list(map(add, map(lease_of, keys), rows, strict=True))

    @abstractmethod
    def _stored_keys(self, reader: Reader, keys: Sequence[bytes]) -> list[bytes]:
        """Like `stored_keys`, for table `keys`."""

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
            if encoded_key_of(start) >= STAGING_START:
                # The reader of a later deletion is scanning its staged rows.
                return reader.scan(LEASE_KEYS, start, end, reverse)
            return self._scan_lease(reader, lease, encoded_key_of(start), encoded_key_of(end), reverse)
        rows = []
        for key, value in reader.scan(LEASE_KEYS, b"", None):
            if encoded_key_of(key).startswith(self.staging_prefix):
                key = lease_of(key) + encoded_key_of(key).removeprefix(self.staging_prefix)
            elif self._detaches(reader, key):
                continue
            if start <= key and (end is None or key < end):
                rows.append((key, value))
        return iter(sorted(rows, reverse=reverse))

    @abstractmethod
    def _scan_lease(
        self, reader: Reader, lease: bytes, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        """Yield a lease's rows in `lease_keys`, between two encoded keys."""

    @abstractmethod
    def _detaches(self, reader: Reader, key: bytes) -> bool:
        """Return True if the deletion will remove this unstaged row of `lease_keys`."""


@dataclass(frozen=True, slots=True)
class RangeTombstone(Tombstone):
    """Deletes all rows between `start` and `end`."""

    def pending_columns(self, reader: Reader, start: bytes, end: bytes) -> Columns:
        return reader.scan_columns(KEYS, start, end)

    def scan_pending(
        self, reader: Reader, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, KeyRow]]:
        return reader.scan(KEYS, start, end, reverse)

    def count_pending(self, reader: Reader, start: bytes, end: bytes) -> int:
        return reader.count_between(KEYS, start, end)

    def _stored_keys(self, reader: Reader, keys: Sequence[bytes]) -> list[bytes]:
        return [self.staging_prefix + key if self.start <= key < self.end else key for key in keys]

    def scan_keys(
        self, reader: Reader, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        pieces = self._pieces(start, end)
        return chain.from_iterable(
            _strip_prefix(prefix, reader.scan(KEYS, *bounds, reverse))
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
        return (
            (lease + row, value)
            for prefix, (low, high) in (reversed(pieces) if reverse else pieces)
            for row, value in _strip_prefix(
                lease + prefix, reader.scan(LEASE_KEYS, lease + low, lease + high, reverse)
            )
        )

    def _detaches(self, reader: Reader, key: bytes) -> bool:
        return self.start <= encoded_key_of(key) < self.end

    def _pieces(self, start: bytes, end: bytes | None) -> list[tuple[bytes, tuple[bytes, bytes]]]:
        """Return where the visible rows of `keys` between two bounds are stored: prefix and bounds of each
        piece, in order."""
        if start >= STAGING_START:  # the reader of a later deletion is scanning its staged rows
            return [(b"", (start, _STAGING_END if end is None else end))]
        end = STAGING_START if end is None else min(end, STAGING_START)
        low, high = max(start, self.start), min(end, self.end)
        pieces = [
            (b"", (start, min(end, self.start))),
            (self.staging_prefix, (self.staging_prefix + low, self.staging_prefix + high)),
            (b"", (max(start, self.end), end)),
        ]
        return [(prefix, bounds) for prefix, bounds in pieces if is_range(*bounds)]


@dataclass(frozen=True, slots=True)
class LeaseTombstone(Tombstone):
    """Deletes the rows that were attached to a lease when it ended. Other rows between them remain, even if
    they are attached to a new lease with the same id."""

    lease_id: int

    def row(self) -> tuple[Any, ...]:
        return self.revision, self.sub, self.start, self.end, self.lease_id

    def pending_columns(self, reader: Reader, start: bytes, end: bytes) -> Columns:
        for rows, _ in reader.scan_columns(LEASE_KEYS, self._lease + start, self._lease + end):
            encoded_keys = list(map(encoded_key_of, rows))
            key_rows = reader.get_all(KEYS, encoded_keys)
            are_pending = list(map(self._is_pending, key_rows))
            if any(are_pending):
                yield list(compress(encoded_keys, are_pending)), list(compress(key_rows, are_pending))

    def scan_pending(
        self, reader: Reader, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, KeyRow]]:
        for row, _ in reader.scan(LEASE_KEYS, self._lease + start, self._lease + end, reverse):
            if self._is_pending(live := reader.get(KEYS, encoded_key_of(row))):
                yield encoded_key_of(row), live

    def count_pending(self, reader: Reader, start: bytes, end: bytes) -> int:
        if find_lease(reader, self.lease_id) is None:
            return reader.count_between(LEASE_KEYS, self._lease + start, self._lease + end)
        return sum(len(rows) for rows, _ in self.pending_columns(reader, start, end))

    def get_all(self, reader: Reader, table: str, keys: Sequence[bytes]) -> list[Any]:
        if table != KEYS:
            return Tombstone.get_all(self, reader, table, keys)
        # Avoid a second lookup: readers are stacked, one per deletion, so two lookups here would become 256
        # with eight deletions.
        values = reader.get_all(KEYS, keys)
        are_pending = list(map(self._is_pending, values))
        if not any(are_pending):
            return values
        staged_values = iter(
            reader.get_all(KEYS, [self.staging_prefix + key for key in compress(keys, are_pending)])
        )
        return [
            next(staged_values) if is_pending else value
            for is_pending, value in zip(are_pending, values, strict=True)
        ]

    def _stored_keys(self, reader: Reader, keys: Sequence[bytes]) -> list[bytes]:
        unstaged_rows = reader.get_all(KEYS, keys)
        return [
            self.staging_prefix + key if self._is_pending(row) else key
            for key, row in zip(keys, unstaged_rows, strict=True)
        ]

    def scan_keys(
        self, reader: Reader, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        unstaged_rows = reader.scan(KEYS, start, _before_staging(start, end), reverse)
        remaining_rows = ((key, live) for key, live in unstaged_rows if not self._is_pending(live))
        staged_bounds = self._staged_bounds(start, end)
        if staged_bounds is None:
            return remaining_rows
        staged_rows = _strip_prefix(self.staging_prefix, reader.scan(KEYS, *staged_bounds, reverse))
        return merge(remaining_rows, staged_rows, key=itemgetter(0), reverse=reverse)

    def columns_of_keys(self, reader: Reader, start: bytes, end: bytes | None) -> Columns:
        staged_bounds = self._staged_bounds(start, end)
        if staged_bounds is not None and next(reader.scan(KEYS, *staged_bounds), None) is not None:
            yield from in_columns(self.scan_keys(reader, start, end, reverse=False))
            return
        for keys, values in reader.scan_columns(KEYS, start, _before_staging(start, end)):
            are_remaining = [not self._is_pending(value) for value in values]
            if any(are_remaining):
                yield list(compress(keys, are_remaining)), list(compress(values, are_remaining))

    def count_keys(self, reader: Reader, start: bytes, end: bytes | None) -> int:
        count = reader.count_between(KEYS, start, _before_staging(start, end))
        if (staged_bounds := self._staged_bounds(start, end)) is not None:
            low, high = (bound.removeprefix(self.staging_prefix) for bound in staged_bounds)
            count += reader.count_between(KEYS, *staged_bounds) - self.count_pending(reader, low, high)
        return count

    def _scan_lease(
        self, reader: Reader, lease: bytes, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        unstaged_rows = reader.scan(LEASE_KEYS, lease + start, lease + min(end, STAGING_START), reverse)
        if lease == self._lease:
            unstaged_rows = ((key, value) for key, value in unstaged_rows if not self._detaches(reader, key))
        staged_bounds = self._staged_bounds(start, end)
        if staged_bounds is None:
            return unstaged_rows
        low, high = staged_bounds
        prefixed_rows = reader.scan(LEASE_KEYS, lease + low, lease + high, reverse)
        staged_rows = (
            (lease + row, value) for row, value in _strip_prefix(lease + self.staging_prefix, prefixed_rows)
        )
        return merge(unstaged_rows, staged_rows, reverse=reverse)

    def _detaches(self, reader: Reader, key: bytes) -> bool:
        return lease_of(key) == self._lease and self._is_pending(reader.get(KEYS, encoded_key_of(key)))

    @property
    def _lease(self) -> bytes:
        return lease_key(self.lease_id)

    def _is_pending(self, value: KeyRow | bytes | None) -> bool:
        """Return True if the row of `keys` with this value is pending. A trie link's value is bytes."""
        if value is None or isinstance(value, bytes):
            return False
        _, mod_revision, _, _, lease_id = value
        return lease_id == self.lease_id and mod_revision < self.revision

    def _staged_bounds(self, start: bytes, end: bytes | None) -> tuple[bytes, bytes] | None:
        """Return the bounds of the staged rows for this range; None if there can be none."""
        low = max(start, self.start)
        high = self.end if end is None else min(end, self.end)
        return (self.staging_prefix + low, self.staging_prefix + high) if is_range(low, high) else None


def tombstone_of(row: tuple[Any, ...]) -> Tombstone:
    """Decode an element of `State.deletions`."""
    return RangeTombstone(*row) if len(row) == FIELDS_OF_RANGE else LeaseTombstone(*row)


def is_range(start: bytes, end: bytes | None) -> bool:
    """True if there can be a key with start ≤ key < end."""
    return end is None or start < end


def _before_staging(start: bytes, end: bytes | None) -> bytes | None:
    """Clamp `end` to the unstaged rows, unless the reader of a later deletion is scanning that deletion's
    staged rows."""
    if start >= STAGING_START:
        return end
    return STAGING_START if end is None else min(end, STAGING_START)


def _strip_prefix(prefix: bytes, rows: Iterator[tuple[bytes, Any]]) -> Iterator[tuple[bytes, Any]]:
    return ((key.removeprefix(prefix), value) for key, value in rows) if prefix else rows
