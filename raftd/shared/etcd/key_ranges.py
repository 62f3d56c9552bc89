"""Areas of keys: those that a request names, and whether permissions allow them together."""

from bisect import bisect_right
from collections.abc import Iterable
from typing import NamedTuple

NO_END = b"\0"
"""etcd's `range_end` for all keys from `key` on."""


class KeyRange(NamedTuple):
    """Keys with start ≤ key < end; with `end` None, all keys from `start` on."""

    start: bytes
    end: bytes | None

    def holds(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)


def range_of(key: bytes, range_end: bytes) -> KeyRange:
    """Return the keys that etcd's (key, range_end) means."""
    if not range_end:
        return KeyRange(key, key + b"\0")
    return KeyRange(key, None if range_end == NO_END else range_end)


def joined(areas: Iterable[KeyRange]) -> list[KeyRange]:
    """Return the same keys in the fewest areas, in order."""
    found: list[KeyRange] = []
    for area in sorted(areas, key=lambda area: area.start):
        last = found[-1] if found else None
        if last is None or (last.end is not None and last.end < area.start):
            found.append(area)
        elif last.end is not None and (area.end is None or area.end > last.end):
            found[-1] = KeyRange(last.start, area.end)
    return found


def range_with(areas: list[KeyRange], key: bytes) -> KeyRange | None:
    """Return the one of these areas, as `joined` returns them, that holds a key."""
    index = bisect_right(areas, key, key=lambda area: area.start) - 1
    return areas[index] if index >= 0 and areas[index].holds(key) else None


def covers(areas: list[KeyRange], asked: KeyRange) -> bool:
    """True if one of these areas, as `joined` returns them, holds all keys that are asked for."""
    area = range_with(areas, asked.start)
    if area is None or (asked.end is not None and asked.end <= asked.start):
        return False
    return area.end is None or (asked.end is not None and asked.end <= area.end)
