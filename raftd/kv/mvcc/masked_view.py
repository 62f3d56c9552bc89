"""Presents the tables as if all lazy deletions had finished (`raftd.kv.mvcc.lazy_delete`).

All reads of keys, history and hashes go through this view, and so need not know about lazy deletion.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from heapq import merge
from itertools import chain, count
from typing import Any, Final

from raftd.kv.mvcc.range_tombstone import Tombstone, is_range, tombstone_of
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY, KEYS, REVISION_BYTES
from raftd.kv.schema.lease_rows import LEASE_KEYS
from raftd.kv.schema.metadata import STATE, STATE_KEY, State
from raftd.kv.schema.tables import BlockReader, Reader, Transaction, in_columns
from raftd.kv.schema.version_rows import (
    REVISIONS,
    KeyRow,
    delete_rows,
    live_revision_keys,
    main_and_sub,
    revision_key_of,
)

ROW_CACHE_SIZE: Final = 4096
"""The capacity of `MaskedReader._recent_rows`. A walk along `history` next asks for the versions of the rows
that it has just been given."""
SKIPPED_ROWS_MAX: Final = 10_000
"""The most rows that are skipped one by one. A position further on is found through the blocks' row
counts."""


def masked(reader: Reader, state: State) -> Reader:
    """Return a reader to which unfinished deletions look finished. `state` must be that of `reader`."""
    for revision, *_ in state.deletions:
        reader = MaskedReader(reader, state, revision)
    return reader


def masked_transaction(transaction: Transaction, state: State) -> Transaction:
    """Like `masked`, for the transaction in which an entry is applied."""
    for revision, *_ in state.deletions:
        transaction = MaskedTransaction(transaction, state, revision)
    return transaction


class MaskedReader:
    """Masks one deletion, the one at `revision`. The reader sees later changes of `state`."""

    def __init__(self, reader: Reader, state: State, revision: int) -> None:
        self._reader = reader
        self._state = state
        self._revision = revision
        self._recent_rows: dict[bytes, tuple[bytes, KeyRow]] = {}
        """Recently seen rows of `keys`, by the revision keys of their tombstones."""
        self._scan_position: tuple[int, bytes] | None = None
        """The last sub-revision that a scan of `revisions` has reached, with its encoded key. A paged scan
        resumes from there."""

    @property
    def _deletion(self) -> Tombstone | None:
        """The range tombstone; None once the deletion has finished."""
        for tombstone in map(tombstone_of, self._state.deletions):
            if tombstone.revision == self._revision:
                return tombstone
        return None

    def get(self, table: str, key: bytes) -> Any:
        if (deletion := self._deletion) is None:
            return self._reader.get(table, key)
        if table == STATE and key == STATE_KEY:
            return replace(self._state, deletions=()).row()
        if table == HISTORY and deletion.will_write(key[-REVISION_BYTES:]):
            return next((value for _, value in self.scan(HISTORY, key, key + b"\0")), None)
        if table == REVISIONS and deletion.will_write(key):
            if key in self._recent_rows:
                encoded_key, live = self._recent_rows[key]
                return self._tombstone_rows([encoded_key], [live])[0]
            return next((value for _, value in self.scan(REVISIONS, key, key + b"\0")), None)
        if table in (KEYS, LEASE_KEYS):
            return deletion.get_all(self._reader, table, [key])[0]
        return self._reader.get(table, key)

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        if (deletion := self._deletion) is None:
            return self._reader.get_all(table, keys)
        if table in (HISTORY, REVISIONS) and any(deletion.will_write(key[-REVISION_BYTES:]) for key in keys):
            return [self.get(table, key) for key in keys]
        if table in (KEYS, LEASE_KEYS):
            return deletion.get_all(self._reader, table, keys)
        return self._reader.get_all(table, keys)

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        if (deletion := self._deletion) is None:
            return self._reader.count_between(table, start, end)
        if table == KEYS:
            return deletion.count_keys(self._reader, start, end)
        return sum(1 for _ in self.scan(table, start, end))

    def scan(
        self, table: str, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        if (deletion := self._deletion) is None:
            return self._reader.scan(table, start, end, reverse)
        if table == KEYS:
            return deletion.scan_keys(self._reader, start, end, reverse)
        if table == LEASE_KEYS:
            return deletion.scan_lease_keys(self._reader, start, end, reverse)
        if table == HISTORY:
            existing = self._reader.scan(HISTORY, start, end, reverse)
            return merge(existing, self._anchors(deletion, start, end, reverse), reverse=reverse)
        if table == REVISIONS:
            return self._scan_revisions(deletion, start, end, reverse)
        rows = self._reader.scan(table, start, end, reverse)
        return iter([(key, self.get(STATE, key)) for key, _ in rows]) if table == STATE else rows

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        if (deletion := self._deletion) is None:
            return self._reader.scan_columns(table, start, end)
        if table == KEYS:
            return deletion.columns_of_keys(self._reader, start, end)
        return in_columns(self.scan(table, start, end))

    def _tombstone_rows(self, encoded_keys: Sequence[bytes], key_rows: Sequence[KeyRow]) -> list[bytes]:
        """Return the tombstone rows that `revisions` will have for these keys."""
        revisions = [self._revision] * len(key_rows)
        return delete_rows(live_revision_keys(key_rows), key_encoding.short_keys(encoded_keys), revisions)

    def _scan_revisions(
        self, deletion: Tombstone, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        """Scan `revisions` in three parts: the stored rows before the deletion's unwritten tombstones, those
        tombstones, and the stored rows after them."""
        unwritten_start = revision_key_of(deletion.revision, deletion.sub)
        unwritten_end = revision_key_of(deletion.revision + 1, 0)
        before = start, unwritten_start if end is None else min(end, unwritten_start)
        within = max(start, unwritten_start), unwritten_end if end is None else min(end, unwritten_end)
        after = max(start, unwritten_end), end
        parts = [
            self._reader.scan(REVISIONS, *before, reverse) if is_range(*before) else iter(()),
            self._new_versions(deletion, *within, reverse) if is_range(*within) else iter(()),
            self._reader.scan(REVISIONS, *after, reverse) if is_range(*after) else iter(()),
        ]
        return chain.from_iterable(parts[::-1] if reverse else parts)

    def _new_versions(
        self, deletion: Tombstone, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        """Yield the deletion's unwritten tombstone rows between two revision keys."""
        revision, low, high = deletion.revision, deletion.start, deletion.end
        if reverse:
            subs = count(deletion.sub + deletion.count_pending(self._reader, low, high) - 1, -1)
            rows = deletion.scan_pending(self._reader, low, high, reverse)
            for number, (encoded_key, live) in zip(subs, rows, strict=False):
                revision_key = revision_key_of(revision, number)
                if revision_key < start:
                    return
                if revision_key < end:
                    yield revision_key, self._tombstone_rows([encoded_key], [live])[0]
            return
        sub, low = self._position_before(deletion, start)
        for encoded_keys, key_rows in deletion.pending_columns(self._reader, low, high):
            revision_keys = [revision_key_of(revision, sub + number) for number in range(len(encoded_keys))]
            if revision_keys[0] >= end:
                return
            if revision_keys[-1] >= start:
                self._scan_position = sub, encoded_keys[0]
                for revision_key, row in zip(
                    revision_keys, self._tombstone_rows(encoded_keys, key_rows), strict=True
                ):
                    if start <= revision_key < end:
                        yield revision_key, row
            sub += len(encoded_keys)

    def _position_before(self, deletion: Tombstone, start: bytes) -> tuple[int, bytes]:
        """Return a sub-revision shortly before `start`, and the encoded key that belongs to it."""
        revision, sub, low, high = deletion.revision, deletion.sub, deletion.start, deletion.end
        if self._scan_position is not None:
            reached_sub, _ = self._scan_position
            if sub <= reached_sub and revision_key_of(revision, reached_sub) <= start:
                return self._scan_position
        _, start_sub = main_and_sub(start[:REVISION_BYTES])
        rows_to_skip = start_sub - sub
        if rows_to_skip < SKIPPED_ROWS_MAX or not isinstance(self._reader, BlockReader):
            return sub, low
        block_starts = [low, *self._reader.block_starts(KEYS, low, high)]
        count_before = partial(deletion.count_pending, self._reader, low)
        nearest_start = block_starts[bisect_right(block_starts, rows_to_skip, key=count_before) - 1]
        return sub + count_before(nearest_start), nearest_start

    def _anchors(
        self, deletion: Tombstone, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        """Yield the anchors that the deletion will add to `history`."""
        revision, low, high = deletion.revision, deletion.start, deletion.end
        first = max(low, key_encoding.row_before(start))
        last = high if end is None else min(end, high)
        if first >= last:
            return
        sub = deletion.sub + deletion.count_pending(self._reader, low, last if reverse else first)
        subs = count(sub - 1, -1) if reverse else count(sub)
        rows = deletion.scan_pending(self._reader, first, last, reverse)
        for number, (encoded_key, live) in zip(subs, rows, strict=False):
            revision_key = revision_key_of(revision, number)
            if start <= encoded_key + revision_key and (end is None or encoded_key + revision_key < end):
                if len(self._recent_rows) >= ROW_CACHE_SIZE:
                    self._recent_rows.clear()
                self._recent_rows[revision_key] = encoded_key, live
                yield encoded_key + revision_key, ()


class MaskedTransaction(MaskedReader):
    """Redirects writes into a range that is being deleted to the deletion's staging prefix."""

    def __init__(self, transaction: Transaction, state: State, revision: int) -> None:
        super().__init__(transaction, state, revision)
        self._transaction = transaction

    def _stored_keys(self, table: str, keys: Sequence[bytes]) -> Sequence[bytes]:
        deletion = self._deletion
        if deletion is None or table not in (KEYS, LEASE_KEYS):
            return keys
        return deletion.stored_keys(self._reader, table, keys)

    def _with_stored_keys(self, table: str, rows: dict[bytes, Any]) -> dict[bytes, Any]:
        return dict(zip(self._stored_keys(table, list(rows)), rows.values(), strict=True))

    def put(self, table: str, key: bytes, value: Any) -> None:
        self._transaction.put(table, self._stored_keys(table, [key])[0], value)

    def insert(self, table: str, key: bytes, value: Any) -> None:
        self._transaction.insert(table, self._stored_keys(table, [key])[0], value)

    def put_all(self, table: str, rows: dict[bytes, Any]) -> None:
        self._transaction.put_all(table, self._with_stored_keys(table, rows))

    def insert_all(self, table: str, rows: dict[bytes, Any]) -> None:
        self._transaction.insert_all(table, self._with_stored_keys(table, rows))

    def delete(self, table: str, key: bytes) -> bool:
        return self._transaction.delete(table, self._stored_keys(table, [key])[0])

    def delete_all(self, table: str, keys: Sequence[bytes], values: Sequence[Any]) -> None:
        self._transaction.delete_all(table, self._stored_keys(table, keys), values)
