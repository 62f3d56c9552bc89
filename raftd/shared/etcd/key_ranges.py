"""Key ranges: converting them from requests, merging them, and checking whether permissions cover one."""

from bisect import bisect_right
from collections.abc import Iterable
from operator import itemgetter
from typing import NamedTuple

NO_END = b"\0"
"""etcd's `range_end` for all keys from `key` on."""


class KeyRange(NamedTuple):
    """Keys with start ≤ key < end; with `end` None, all keys from `start` on."""

    start: bytes
    end: bytes | None

    def holds(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)


def prefix_end(prefix: bytes) -> bytes:
    r"""Return the first key after all keys that start with `prefix`. b"\0" is etcd's end of the key space."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else b"\0"


def range_of(key: bytes, range_end: bytes) -> KeyRange:
    """Convert etcd's (key, range_end) to a KeyRange."""
    if not range_end:
        return KeyRange(key, key + b"\0")
    return KeyRange(key, None if range_end == NO_END else range_end)


def joined(ranges: Iterable[KeyRange]) -> list[KeyRange]:
    """Merge overlapping and adjacent ranges, and return them sorted."""
    merged: list[KeyRange] = []
    for key_range in sorted(ranges, key=lambda key_range: key_range.start):
        last = merged[-1] if merged else None
        if last is None or (last.end is not None and last.end < key_range.start):
            merged.append(key_range)
        elif last.end is not None and (key_range.end is None or key_range.end > last.end):
            merged[-1] = KeyRange(last.start, key_range.end)
    return merged


def range_with(ranges: list[KeyRange], key: bytes) -> KeyRange | None:
    """Return the range that contains `key`, or None. `ranges` must be the result of `joined`."""
    index = bisect_right(ranges, key, key=itemgetter(0)) - 1
    return ranges[index] if index >= 0 and ranges[index].holds(key) else None


def covers(ranges: list[KeyRange], requested: KeyRange) -> bool:
    """True if one of `ranges` contains all of `requested`. `ranges` must be the result of `joined`."""
    key_range = range_with(ranges, requested.start)
    if key_range is None or (requested.end is not None and requested.end <= requested.start):
        return False
    return key_range.end is None or (requested.end is not None and requested.end <= key_range.end)
