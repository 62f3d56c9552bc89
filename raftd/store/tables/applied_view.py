"""A stable view of the applied state, on which a worker thread reads while further entries are applied.

Each table is read through an *overlay*: its unflushed rows, sorted, which take precedence over those in LMDB.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import filterfalse
from operator import itemgetter
from typing import Any

from raftd.store.files.environment import Environment
from raftd.store.limits import MAX_DECODE_ROWS
from raftd.store.tables.memtable import Memtable
from raftd.store.tables.sorted_overlay import Overlay
from raftd.store.tables.transaction import FlushedTables


class AppliedView(FlushedTables):
    """A snapshot of the tables that includes all applied entries, flushed or not. One thread at a time may
    read it, and it must be closed. All methods may raise CorruptRecord."""

    __slots__ = ("_frozen", "_overlays", "_taken_overlays")

    def __init__(self, environment: Environment, memtables: Mapping[str, Memtable]) -> None:
        """All changes in the memtables must have been frozen."""
        super().__init__(environment)
        self._frozen = {table: memtable.frozen_rows[:] for table, memtable in memtables.items()}
        self._overlays = {table: memtable.overlays for table, memtable in memtables.items()}
        self._taken_overlays: dict[str, Overlay] = {}

    def close(self) -> None:
        while self._taken_overlays:
            table, overlay = self._taken_overlays.popitem()
            self._overlays[table].release(overlay)
        super().close()

    def _overlay(self, table: str) -> Overlay:
        if table not in self._taken_overlays:
            missing = partial(self._missing_in_lmdb, table)
            self._taken_overlays[table] = self._overlays[table].take(
                self._frozen[table], self.lmdb.id(), missing
            )
        return self._taken_overlays[table]

    def get(self, table: str, key: bytes) -> Any:
        rows = self._overlay(table).rows
        return rows[key] if key in rows else super().get(table, key)

    def get_all(self, table: str, keys: Sequence[bytes]) -> list[Any]:
        rows = self._overlay(table).rows
        flushed_keys = list(filterfalse(rows.__contains__, keys))
        flushed = dict(zip(flushed_keys, super().get_all(table, flushed_keys), strict=True))
        return list(map(rows.get, keys, map(flushed.get, keys), strict=True))

    def count_between(self, table: str, start: bytes, end: bytes | None) -> int:
        return super().count_between(table, start, end) + self._overlay(table).growth_between(start, end)

    def scan(
        self, table: str, start: bytes, end: bytes | None = None, reverse: bool = False
    ) -> Iterator[tuple[bytes, Any]]:
        overlay, flushed = self._overlay(table), super().scan(table, start, end, reverse)
        keys = overlay.keys_between(start, end)
        if not keys:
            return flushed
        if reverse:
            keys.reverse()
        changed = zip(keys, map(overlay.rows.get, keys), strict=True)
        return _latest(merge(changed, flushed, key=itemgetter(0), reverse=reverse))

    def scan_columns(
        self, table: str, start: bytes, end: bytes | None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
        overlay, flushed = self._overlay(table), super().scan_columns(table, start, end)
        return _overlaid(flushed, overlay.keys_between(start, end), overlay)


def _overlaid(
    flushed: Iterator[tuple[Sequence[bytes], Sequence[Any]]],
    unflushed: Sequence[bytes],
    overlay: Overlay,
) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
    """Merge batches of flushed rows with the overlay's rows whose keys are `unflushed`."""
    changes, merged = overlay.rows, 0
    for keys, values in flushed:
        up_to = bisect_right(unflushed, keys[-1], merged)
        if up_to == merged:
            yield keys, values
        elif overlay.has_same_keys_as_flushed(unflushed[merged], keys[-1]):
            yield keys, list(map(changes.get, keys, values, strict=True))
        else:
            rows, changed = dict(zip(keys, values, strict=True)), unflushed[merged:up_to]
            rows.update(zip(changed, map(changes.get, changed), strict=True))
            yield from _live_rows(rows, sorted(rows))
        merged = up_to
    while rest := unflushed[merged : merged + MAX_DECODE_ROWS]:
        yield from _live_rows(changes, rest)
        merged += len(rest)


def _live_rows(
    rows: Mapping[bytes, Any], keys: Sequence[bytes]
) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
    """Yield the rows that are not deleted as one batch, or nothing if all are deleted."""
    values = [rows[key] for key in keys]
    if None in values:
        keys = [key for key, value in zip(keys, values, strict=True) if value is not None]
        values = [value for value in values if value is not None]
    if keys:
        yield keys, values


def _latest(rows: Iterator[tuple[bytes, Any]]) -> Iterator[tuple[bytes, Any]]:
    """Yield the first row of each key, unless it is deleted."""
    previous = b""
    for key, value in rows:
        if key != previous and value is not None:
            yield key, value
        previous = key
