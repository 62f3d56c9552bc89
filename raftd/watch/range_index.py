"""An index of watched ranges, which finds those that contain a key without scanning them all.

A range is (start, end) with start ≤ key < end; an `end` of None is unbounded. The *members* are what is
indexed, such as watchers; those with the same range share a `Group`. Single-key groups are in a dictionary.
The others are in an interval tree, stored as a sorted list and rebuilt periodically; ranges added since the
last rebuild are scanned linearly.
"""

from collections.abc import Iterator
from typing import Final

from raftd.shared.etcd.key_ranges import range_of

KeyRange = tuple[bytes, bytes | None]

REBUILD_AFTER: Final = 64
"""The tree is rebuilt when the added ranges exceed both this number and an eighth of its size, or when the
emptied ones exceed both this number and the others."""


def key_range(key: bytes, range_end: bytes) -> KeyRange:
    """Convert etcd's (key, range_end) to a range. An empty `range_end` means a single key, and a zero byte
    means unbounded; an empty key means the lowest key."""
    return range_of(key or b"\x00", range_end)


class Group[T]:
    """The members of one range, in insertion order."""

    __slots__ = ("end", "members", "start")

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.start = start
        self.end = end
        self.members: dict[T, None] = {}

    def has_key(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)


class RangeIndex[T]:
    """Invariant: every non-empty group is in `_groups`, and in exactly one of `_keys`, `_tree` and `_recent`.
    Emptied groups stay in the tree until it is rebuilt."""

    def __init__(self) -> None:
        self._groups: dict[KeyRange, Group[T]] = {}
        self._keys: dict[bytes, Group[T]] = {}
        self._recent: list[Group[T]] = []
        self._tree: list[Group[T]] = []
        self._max_ends: list[bytes | None] = []
        self._emptied = 0

    def add(self, range_: KeyRange, member: T) -> Group[T]:
        group = self._groups.get(range_)
        if group is None:
            start, end = range_
            group = self._groups[range_] = Group(start, end)
            if end == start + b"\x00":
                self._keys[start] = group
            else:
                self._recent.append(group)
        group.members[member] = None
        return group

    def remove(self, group: Group[T], member: T) -> None:
        del group.members[member]
        if group.members:
            return
        del self._groups[group.start, group.end]
        if group.end == group.start + b"\x00":
            del self._keys[group.start]
        else:
            self._emptied += 1
            # Rebuild here, because `matching` may never be called, and the emptied groups would pile up.
            if self._emptied > max(REBUILD_AFTER, len(self._groups) - len(self._keys)):
                self._rebuild()

    def groups(self) -> list[Group[T]]:
        return list(self._groups.values())

    def only(self) -> Group[T] | None:
        """Return the group if there is exactly one."""
        return next(iter(self._groups.values())) if len(self._groups) == 1 else None

    def matching(self, key: bytes) -> Iterator[Group[T]]:
        """Yield every group whose range contains `key`."""
        single = self._keys.get(key)
        if single is not None:
            yield single
        if len(self._recent) > max(REBUILD_AFTER, len(self._tree) // 8):
            self._rebuild()
        for group in self._recent:
            if group.members and group.has_key(key):
                yield group
        yield from self._search(key)

    def _rebuild(self) -> None:
        found = [group for group in (*self._tree, *self._recent) if group.members]
        found.sort(key=lambda group: group.start)
        self._tree, self._recent, self._emptied = found, [], 0
        self._max_ends = [group.end for group in found]
        self._fill_max_ends(0, len(found))

    def _fill_max_ends(self, low: int, high: int) -> None:
        """Set `_max_ends[middle]` to the greatest end of the subtree [low, high)."""
        if high - low <= 1:
            return
        middle = (low + high) // 2
        self._fill_max_ends(low, middle)
        self._fill_max_ends(middle + 1, high)
        for begin, end in ((low, middle), (middle + 1, high)):
            if begin < end:
                own_end, child_end = self._max_ends[middle], self._max_ends[(begin + end) // 2]
                self._max_ends[middle] = (
                    None if own_end is None or child_end is None else max(own_end, child_end)
                )

    def _search(self, key: bytes) -> Iterator[Group[T]]:
        pending = [(0, len(self._tree))]
        while pending:
            low, high = pending.pop()
            if low >= high:
                continue
            middle = (low + high) // 2
            max_end = self._max_ends[middle]
            if max_end is not None and max_end <= key:
                continue
            pending.append((low, middle))
            group = self._tree[middle]
            if group.start <= key:
                if group.members and (group.end is None or key < group.end):
                    yield group
                pending.append((middle + 1, high))
