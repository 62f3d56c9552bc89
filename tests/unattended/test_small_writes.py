"""A leak of a few bytes for each write is too small for the year's memory check, so objects are counted."""

import gc
import sys

import pytest
import trio

from clientctl.client import Client
from clientctl.connection.link import KV
from raftd.core.log import Log
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.client.channel import connect
from raftd.store.tables import immutable_memtable, memtable
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S, until

WRITERS, WRITES = 20, 50
"""In each round, for the library and for a stock client each."""
ROUNDS = 4
CACHED_RECORDS, LOG_CACHE_BYTES = 50, 10_000
BLOCKS_PER_WRITE_MAX = 0.4
"""Python's allocator counts every small object, also those that the garbage collector does not track."""


async def blocks_after_a_round(members, library, channel):
    async def write(key):
        for _ in range(WRITES):
            await library.put(key, "x")
            await channel.unary(KV["Put"], rpc.PutRequest(key=key, value=b"x"))

    async with trio.open_nursery() as nursery:
        for number in range(WRITERS):
            nursery.start_soon(write, b"key%d" % number)
    revision = (await library.get("key0")).header.revision
    await library.compact(revision)
    for member in members.all:
        tables = member.node.tables
        await until(
            lambda tables=tables: tables.compacted_revision == revision and tables.is_compaction_flushed
        )
    # The node drops the flushed memtables in its next turn.
    revision = (await library.put("key0", "x")).header.revision
    await until(lambda: all(it.node.tables.applied_revision == revision for it in members.all))
    gc.collect()
    return sys.getallocatedblocks()


@pytest.mark.slow
async def test_small_writes_leave_no_objects_behind(tmp_path, monkeypatch):
    # The caches have to fill in the first rounds.
    monkeypatch.setattr(memtable, "MAX_CACHED_RECORDS", CACHED_RECORDS)
    monkeypatch.setattr(immutable_memtable, "CACHED_BATCH_ROWS_MAX", CACHED_RECORDS // 2)
    shrink = Log.shrink
    monkeypatch.setattr(Log, "shrink", lambda log, _: shrink(log, LOG_CACHE_BYTES))
    async with (
        serving(tmp_path, 3) as members,
        proxy_of(members) as proxy,
        Client([proxy], timeout=BOUND_S) as library,
        connect(proxy) as channel,
    ):
        blocks = [await blocks_after_a_round(members, library, channel) for _ in range(ROUNDS)]
    assert blocks[-1] - blocks[1] < BLOCKS_PER_WRITE_MAX * (ROUNDS - 2) * 2 * WRITERS * WRITES, blocks
