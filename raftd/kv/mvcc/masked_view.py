"""Shows the tables as they will be when the deletions under way are done (`raftd.kv.mvcc.lazy_delete`).

Whoever reads keys, history or sums does so through here, and need not know of deletions in steps.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from heapq import merge
from itertools import chain, count
from typing import Any, Final

from raftd.kv.mvcc.range_tombstone import Tombstone, is_range, unfinished
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY, KEYS, REVISION_BYTES
from raftd.kv.schema.lease_rows import LEASE_KEYS
from raftd.kv.schema.metadata import STATE, STATE_KEY, State
from raftd.kv.schema.tables import BlockReader, Reader, Transaction, in_columns
from raftd.kv.schema.version_rows import REVISIONS, Live, delete_rows, main_and_sub, place_of, places_in

PLACES_REMEMBERED: Final = 4096
"""Whoever walks along `history` asks for the versions of the rows that he has just got."""
ROWS_PASSED_MAX: Final = 10_000
"""Rows that are walked to find a later one; further ones are found by counting."""


def whole(reader: Reader, state: State) -> Reader:
    """Return a reader to which deletions that are under way look done. `state` is that of `reader`."""
    for revision, *_ in state.deletions:
        reader = MaskedReader(reader, state, revision)
    return reader


def whole_transaction(transaction: Transaction, state: State) -> Transaction:
    """The same for the entry that is being applied."""
    for revision, *_ in state.deletions:
        transaction = MaskedTransaction(transaction, state, revision)
    return transaction


class MaskedReader:
    """Shows the tables as they will be once the deletion at `revision` is done. `state` may change."""

    def __init__(self, reader: Reader, state: State, revision: int) -> None:
        self._reader = reader
        self._state = state
        self._revision = revision
        self._known: dict[bytes, tuple[bytes, Live]] = {}
        """Rows of `keys` that were met lately, by the places of their deletions."""
        self._reached: tuple[int, bytes] | None = None
        """A sub-revision that was met lately in table `revisions`, and its row in `keys`: whoever reads in
        steps continues there."""

    @property
    def _deletion(self) -> Tombstone | None:
        """None once it is done."""
        return next(
            (it for it in map(unfinished, self._state.deletions) if it.revision == self._revision), None
        )

    def get(self, table: str, key: bytes) -> Any:
        if (deletion := self._deletion) is None:
            return self._reader.get(table, key)
        if table == STATE and key == STATE_KEY:
            return replace(self._state, deletions=()).row()
        if table == HISTORY and deletion.makes(key[-REVISION_BYTES:]):
            return next((value for _, value in self.scan(HISTORY, key, key + b"\0")), None)
        if table == REVISIONS and deletion.makes(key):
            if key in self._known:
                physical, live = self._known[key]
                return self._deletions([physical], [live])[0]
            return next((value for _, value in self.scan(REVISIONS, key, key + b"\0")), None)
        if table in (KEYS, LEASE_KEYS):
            return deletion.get_all(self._reader, table, [key])[0]
        return self._reader.get(table, key)

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        if (deletion := self._deletion) is None:
            return self._reader.get_all(table, keys)
        if table in (HISTORY, REVISIONS) and any(deletion.makes(key[-REVISION_BYTES:]) for key in keys):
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
            there = self._reader.scan(HISTORY, start, end, reverse)
            return merge(there, self._anchors(deletion, start, end, reverse), reverse=reverse)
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

    def _deletions(self, physicals: Sequence[bytes], lives: Sequence[Live]) -> list[bytes]:
        """Return rows for `revisions`."""
        revisions = [self._revision] * len(lives)
        return delete_rows(places_in(lives), key_encoding.short_keys(physicals), revisions)

    def _scan_revisions(
        self, deletion: Tombstone, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        low, high = place_of(deletion.revision, deletion.sub), place_of(deletion.revision + 1, 0)
        parts = []
        for first, last in ((b"", low), (high, None)):
            bounds = max(start, first), last if end is None else end if last is None else min(end, last)
            parts.append(self._reader.scan(REVISIONS, *bounds, reverse) if is_range(*bounds) else iter(()))
        between = max(start, low), high if end is None else min(end, high)
        parts.insert(1, self._new_versions(deletion, *between, reverse) if is_range(*between) else iter(()))
        return chain.from_iterable(parts[::-1] if reverse else parts)

    def _new_versions(
        self, deletion: Tombstone, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        """Yield the rows that `revisions` will have between two places, of the deletion's revision."""
        revision, low, high = deletion.revision, deletion.start, deletion.end
        if reverse:
            subs = count(deletion.sub + deletion.count_to_go(self._reader, low, high) - 1, -1)
            rows = deletion.scan_to_go(self._reader, low, high, reverse)
            for number, (physical, live) in zip(subs, rows, strict=False):
                place = place_of(revision, number)
                if place < start:
                    return
                if place < end:
                    yield place, self._deletions([physical], [live])[0]
            return
        sub, low = self._near(deletion, start)
        for physicals, lives in deletion.columns_to_go(self._reader, low, high):
            places = [place_of(revision, sub + number) for number in range(len(physicals))]
            if places[0] >= end:
                return
            if places[-1] >= start:
                self._reached = sub, physicals[0]
                for place, row in zip(places, self._deletions(physicals, lives), strict=True):
                    if start <= place < end:
                        yield place, row
            sub += len(physicals)

    def _near(self, deletion: Tombstone, start: bytes) -> tuple[int, bytes]:
        """Return a sub-revision that is not far before `start`, and the first row of `keys` from it on."""
        revision, sub, low, high = deletion.revision, deletion.sub, deletion.start, deletion.end
        if self._reached is not None:
            reached_sub, _ = self._reached
            if sub <= reached_sub and place_of(revision, reached_sub) <= start:
                return self._reached
        _, start_sub = main_and_sub(start[:REVISION_BYTES])
        passed = start_sub - sub
        if passed < ROWS_PASSED_MAX or not isinstance(self._reader, BlockReader):
            return sub, low
        starts = [low, *self._reader.block_starts(KEYS, low, high)]
        count_before = partial(deletion.count_to_go, self._reader, low)
        nearest = starts[bisect_right(starts, passed, key=count_before) - 1]
        return sub + count_before(nearest), nearest

    def _anchors(
        self, deletion: Tombstone, start: bytes, end: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, Any]]:
        """Yield the rows that `history` will have."""
        revision, low, high = deletion.revision, deletion.start, deletion.end
        first = max(low, key_encoding.row_before(start))
        last = high if end is None else min(end, high)
        if first >= last:
            return
        sub = deletion.sub + deletion.count_to_go(self._reader, low, last if reverse else first)
        subs = count(sub - 1, -1) if reverse else count(sub)
        rows = deletion.scan_to_go(self._reader, first, last, reverse)
        for number, (physical, live) in zip(subs, rows, strict=False):
            place = place_of(revision, number)
            if start <= physical + place and (end is None or physical + place < end):
                if len(self._known) >= PLACES_REMEMBERED:
                    self._known.clear()
                self._known[place] = physical, live
                yield physical + place, ()


class MaskedTransaction(MaskedReader):
    """What is written where rows are to go stands apart until they are gone."""

    def __init__(self, transaction: Transaction, state: State, revision: int) -> None:
        super().__init__(transaction, state, revision)
        self._transaction = transaction

    def _places(self, table: str, keys: Sequence[bytes]) -> Sequence[bytes]:
        deletion = self._deletion
        if deletion is None or table not in (KEYS, LEASE_KEYS):
            return keys
        return deletion.places(self._reader, table, keys)

    def _in_their_places(self, table: str, rows: dict[bytes, Any]) -> dict[bytes, Any]:
        return dict(zip(self._places(table, list(rows)), rows.values(), strict=True))

    def put(self, table: str, key: bytes, value: Any) -> None:
        self._transaction.put(table, self._places(table, [key])[0], value)

    def insert(self, table: str, key: bytes, value: Any) -> None:
        self._transaction.insert(table, self._places(table, [key])[0], value)

    def put_all(self, table: str, rows: dict[bytes, Any]) -> None:
        self._transaction.put_all(table, self._in_their_places(table, rows))

    def insert_all(self, table: str, rows: dict[bytes, Any]) -> None:
        self._transaction.insert_all(table, self._in_their_places(table, rows))

    def delete(self, table: str, key: bytes) -> bool:
        return self._transaction.delete(table, self._places(table, [key])[0])

    def delete_all(self, table: str, keys: Sequence[bytes], values: Sequence[Any]) -> None:
        self._transaction.delete_all(table, self._places(table, keys), values)
