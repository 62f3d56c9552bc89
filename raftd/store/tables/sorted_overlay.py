"""A sorted view of one table's unflushed rows, so that range reads need not wait for a flush.

Flushes are seconds apart, with many range reads in between. So the overlay is cached, and extended with the
rows frozen since it was built.
"""

import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from copy import copy
from itertools import filterfalse
from typing import Any

from raftd.shared.bulk import in_batches
from raftd.store.limits import SORT_CHUNK_KEYS
from raftd.store.tables.stepwise_sort import in_order
from raftd.store.tables.untracked import untracked

ImmutableRows = tuple[dict[bytes, Any], dict[bytes, Any]]
"""The `inserted` and `changed` rows of an `ImmutableMemtable`."""
MissingInLmdb = Callable[[list[bytes]], list[bytes]]
"""Given sorted keys, returns those that LMDB does not have."""


class Overlay:
    """The first `parts` immutable memtables of a table, laid over the LMDB transaction id `commit`. An
    overlay does not change while it has `readers`, so threads may share it."""

    def __init__(self, commit: int) -> None:
        self.commit = commit
        self.parts = self.readers = 0
        self.rows: dict[bytes, Any] = {}
        """None marks a deleted row."""
        self._keys: list[bytes] = []
        """The keys of `rows`. This list and the next two are sorted."""
        self._missing_in_lmdb: list[bytes] = []
        self._deleted: list[bytes] = []

    def copied(self) -> Overlay:
        """Return an overlay of the same rows, without readers."""
        overlay = copy(self)
        overlay.readers, overlay.rows = 0, self.rows.copy()
        overlay._keys, overlay._missing_in_lmdb = self._keys[:], self._missing_in_lmdb[:]
        return overlay

    def extend(self, frozen: Sequence[ImmutableRows], missing_in_lmdb: MissingInLmdb) -> None:
        """Merge in further immutable memtables."""
        changes: dict[bytes, Any] = {}
        for inserted, changed in frozen:
            changes.update(inserted)
            changes.update(changed)
        new: list[bytes] = []
        deleted: list[bytes] = []
        for rows in in_batches(in_order(untracked(changes).items()), SORT_CHUNK_KEYS):
            new += [key for key, _ in rows if key not in self.rows]
            deleted += [key for key, value in rows if value is None]
            self.rows.update(rows)
            untracked(self.rows)
        self.parts += len(frozen)
        self._keys = _merged(self._keys, new)
        self._missing_in_lmdb = _merged(self._missing_in_lmdb, missing_in_lmdb(new))
        self._deleted = _merged(list(filterfalse(changes.__contains__, self._deleted)), deleted)

    def keys_between(self, start: bytes, end: bytes | None) -> list[bytes]:
        """Return the keys of `rows` with start ≤ key < end, in order."""
        return _between(self._keys, start, end)

    def growth_between(self, start: bytes, end: bytes | None) -> int:
        """Return by how many rows the unflushed changes make a range larger than it is in LMDB."""
        return len(_between(self._missing_in_lmdb, start, end)) - len(_between(self._deleted, start, end))

    def has_same_keys_as_flushed(self, first: bytes, last: bytes) -> bool:
        """True if no row with first ≤ key ≤ last has been created or deleted since the last flush."""
        return all(
            bisect_left(keys, first) == bisect_right(keys, last)
            for keys in (self._missing_in_lmdb, self._deleted)
        )


class Overlays:
    """Caches a memtable's latest overlay until the next flush."""

    def __init__(self) -> None:
        self._latest: Overlay | None = None
        self._lock = threading.Lock()

    def take(self, frozen: Sequence[ImmutableRows], commit: int, missing_in_lmdb: MissingInLmdb) -> Overlay:
        """Return the overlay of these rows. The caller must `release` it."""
        with self._lock:
            # Remove the overlay from the cache first, so that it is dropped if extending it fails.
            overlay, self._latest = self._latest, None
            if overlay is None or overlay.commit != commit or overlay.parts > len(frozen):
                overlay = Overlay(commit)
            if overlay.parts < len(frozen):
                overlay = overlay.copied() if overlay.readers else overlay
                overlay.extend(frozen[overlay.parts :], missing_in_lmdb)
            overlay.readers += 1
            self._latest = overlay
        return overlay

    def release(self, overlay: Overlay) -> None:
        with self._lock:
            overlay.readers -= 1


def _between(keys: list[bytes], start: bytes, end: bytes | None) -> list[bytes]:
    return keys[bisect_left(keys, start) : len(keys) if end is None else bisect_left(keys, end)]


def _merged(many: list[bytes], few: list[bytes]) -> list[bytes]:
    """Merge two sorted key lists, possibly modifying `many`. Sorting would compare every key of `many`."""
    if not many or not few or many[-1] < few[0]:
        many += few
        return untracked(many)
    merged: list[bytes] = []
    taken = 0
    for key in few:
        position = bisect_left(many, key, taken)
        merged += many[taken:position]
        merged.append(key)
        taken = position
    return untracked(merged + many[taken:])
