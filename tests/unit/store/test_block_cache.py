"""The block cache finds the block around a key, and never a neighbour of a block that is missing."""

from itertools import pairwise

import pytest

from raftd.store.limits import MAX_CACHED_BLOCKS
from raftd.store.tables.block_cache import Block, BlockCache


@pytest.mark.parametrize(
    ("key", "start"),
    [(b"a", None), (b"b", b"b"), (b"c", b"b"), (b"d", None), (b"e", None), (b"f", b"f"), (b"zz", b"f")],
)
def test_a_key_is_found_only_in_the_block_that_contains_it(key, start):
    cache = BlockCache(commit=1)
    cache.add_block(b"f", Block([], [], None))
    cache.add_block(b"b", Block([], [], b"d"))
    assert cache.block_of(key) is cache.blocks.get(start)


def test_an_evicted_block_is_not_found():
    cache, starts = BlockCache(commit=1), [b"%05d" % number for number in range(MAX_CACHED_BLOCKS + 2)]
    for start, end in pairwise(starts):
        cache.add_block(start, Block([], [], end))
    assert cache.block_of(starts[0] + b"x") is None
    assert cache.block_of(starts[1] + b"x") is cache.blocks[starts[1]]
