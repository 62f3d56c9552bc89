"""The blocks and rows of a counted table that were read since the last commit, checked and decoded.

To read and to count a page of 100 keys takes a few bisections then, and no work for each row.
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Any

from raftd.store.limits import MAX_CACHED_BLOCKS, MAX_CACHED_ROWS


class Block:
    """All rows from a block's first key up to `end`, where the next block begins; None after the last one."""

    def __init__(self, keys: Sequence[bytes], values: Sequence[Any], end: bytes | None) -> None:
        self.keys = keys
        self.values = values
        self.end = end

    def rows_before(self, key: bytes | None) -> int:
        """Return the number of rows with lower keys; None is above all."""
        return len(self.keys) if key is None else bisect_left(self.keys, key)

    def next_start(self, end: bytes | None) -> bytes | None:
        """Return where a range up to `end` goes on; None if it ends in this block."""
        return self.end if self.end is not None and (end is None or self.end < end) else None


class BlockCache:
    """What is known of the commit with the id `commit`. Several threads use it: each step changes a
    dictionary by one call that cannot be interrupted, and what is lost between two threads is read again."""

    def __init__(self, commit: int) -> None:
        self.commit = commit
        self.blocks: dict[bytes, Block] = {}
        """By their first keys."""
        self.counts: dict[tuple[bytes, bytes | None], int] = {}
        """Numbers of rows from the beginning of a block up to a key."""
        self.rows: dict[bytes, Any] = {}
        """Those that gets have found. A get decodes no block: in a large table nobody would use the rest."""

    def evict(self) -> None:
        """Forget the oldest blocks, or all counts or rows, if there are too many."""
        for start in list(self.blocks)[:-MAX_CACHED_BLOCKS]:
            self.blocks.pop(start, None)
        if len(self.counts) > MAX_CACHED_BLOCKS:
            self.counts.clear()
        if len(self.rows) > MAX_CACHED_ROWS:
            self.rows.clear()
