"""The uncommitted rows of one table in the order of their keys, for ranges that wait for no commit.

Seconds of writes lie between two commits, and many ranges. So each overlay is made from the one before it and
the rows that were frozen since.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import filterfalse
from typing import Any

from raftd.store.frozen import Frozen, in_order


class Overlay:
    """The first `parts` of a memtable's frozen rows, over the commit with the id `commit`. It does not change
    once it is made, so threads may share it."""

    def __init__(self, commit: int, parts: int = 0) -> None:
        self.commit = commit
        self.parts = parts
        self.rows: dict[bytes, Any] = {}
        """None stands for a row that is deleted."""
        self._keys: list[bytes] = []
        """Those of `rows`, in order, as are the next two."""
        self._lacked_by_commit: list[bytes] = []
        self._deleted: list[bytes] = []

    def extended(
        self, frozen: Sequence[Frozen], lacked_by_commit: Callable[[list[bytes]], list[bytes]]
    ) -> "Overlay":
        """Return the overlay that has the next frozen rows, too. `lacked_by_commit` chooses among keys."""
        changes: dict[bytes, Any] = {}
        for part in frozen:
            changes.update(part.inserted)
            changes.update(part.changed)
        changes = dict(in_order(changes.items()))
        new = list(filterfalse(self.rows.__contains__, changes))
        overlay = Overlay(self.commit, self.parts + len(frozen))
        overlay.rows = self.rows | changes
        overlay._keys = _merged(self._keys, new)
        overlay._lacked_by_commit = _merged(self._lacked_by_commit, lacked_by_commit(new))
        overlay._deleted = _merged(
            list(filterfalse(changes.__contains__, self._deleted)),
            [key for key, value in changes.items() if value is None],
        )
        return overlay

    def keys_between(self, start: bytes, end: bytes | None) -> list[bytes]:
        """Return the keys of `rows` with start ≤ key < end, in order."""
        return _between(self._keys, start, end)

    def growth_between(self, start: bytes, end: bytes | None) -> int:
        """Return how many more rows there are than in the commit; negative if there are fewer."""
        return len(_between(self._lacked_by_commit, start, end)) - len(_between(self._deleted, start, end))


class Overlays:
    """Keeps the latest overlay of a memtable, until some of its rows are committed. Threads that race here
    make one twice."""

    def __init__(self) -> None:
        self._latest = Overlay(0)

    def of(
        self, frozen: Sequence[Frozen], commit: int, lacked_by_commit: Callable[[list[bytes]], list[bytes]]
    ) -> Overlay:
        """Return the overlay of these rows."""
        overlay = self._latest
        if overlay.commit != commit or overlay.parts > len(frozen):
            overlay = Overlay(commit)
        if overlay.parts < len(frozen):
            overlay = self._latest = overlay.extended(frozen[overlay.parts :], lacked_by_commit)
        return overlay


def _between(keys: list[bytes], start: bytes, end: bytes | None) -> list[bytes]:
    return keys[bisect_left(keys, start) : len(keys) if end is None else bisect_left(keys, end)]


def _merged(many: list[bytes], few: list[bytes]) -> list[bytes]:
    """Merge keys that are in order. To sort them would compare each of the many."""
    if not many or not few or many[-1] < few[0]:
        return many + few
    merged: list[bytes] = []
    taken = 0
    for key in few:
        place = bisect_left(many, key, taken)
        merged += many[taken:place]
        merged.append(key)
        taken = place
    return merged + many[taken:]
