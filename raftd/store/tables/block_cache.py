"""A cache of the verified, decoded blocks of a counted table, valid until the next flush.

A *counted* table is divided into *blocks* of consecutive rows, whose sizes are stored
(`raftd.store.tables.row_counts`). With the cache, reading and counting a page of 100 keys takes a few binary
searches and no per-row work.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Any

from raftd.store.limits import MAX_CACHED_BLOCKS


class Block:
    """The rows from a block's first key up to `end`, the first key of the next block (None for the last
    block)."""

    def __init__(self, keys: Sequence[bytes], values: Sequence[Any], end: bytes | None) -> None:
        self.keys = keys
        self.values = values
        self.end = end

    def rows_before(self, key: bytes | None) -> int:
        """Return the number of rows with a lower key; None means all rows."""
        return len(self.keys) if key is None else bisect_left(self.keys, key)

    def next_start(self, end: bytes | None) -> bytes | None:
        """Return the key at which a range up to `end` continues, or None if it ends in this block."""
        return self.end if self.end is not None and (end is None or self.end < end) else None


class BlockCache:
    """The cache for the LMDB transaction id `commit`. Threads share it without a lock: each dictionary update
    is atomic, and an entry lost in a race is simply read again."""

    def __init__(self, commit: int) -> None:
        self.commit = commit
        self.blocks: dict[bytes, Block] = {}
        """Blocks by their first key."""
        self._starts: list[bytes] = []
        """The sorted keys of `blocks`. After a race, the two may differ."""
        self.counts: dict[tuple[bytes, bytes | None], int] = {}
        """Row counts by (first key of a block, end key)."""

    def block_of(self, key: bytes) -> Block | None:
        """Return the block that contains a key, if that block is cached."""
        starts = self._starts
        position = bisect_right(starts, key)
        block = self.blocks.get(starts[position - 1]) if position else None
        return block if block is not None and (block.end is None or key < block.end) else None

    def add_block(self, start: bytes, block: Block) -> None:
        """Cache a block, and evict the oldest ones beyond the limit."""
        self.blocks[start] = block
        for oldest in list(self.blocks)[:-MAX_CACHED_BLOCKS]:
            self.blocks.pop(oldest, None)
        self._starts = sorted(self.blocks)

    def add_count(self, start: bytes, end: bytes | None, count: int) -> None:
        """Cache a count. At the limit, all earlier counts are evicted."""
        if len(self.counts) >= MAX_CACHED_BLOCKS:
            self.counts.clear()
        self.counts[start, end] = count
