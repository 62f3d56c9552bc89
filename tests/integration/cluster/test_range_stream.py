"""RangeStream at a node and through a proxy: its chunks, merged, are the reply to Range."""

from itertools import pairwise

import pytest
import trio

from raftd.serving.frontend import range_stream
from raftd.serving.frontend.range_stream import FIRST_PAGE_KEYS, PAGE_BYTES, SHRINK_ABOVE_BYTES
from raftd.serving.transport.active_calls import Calls
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import CompactionRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.stream import StreamEnded
from tests.support.methods import KV
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S

ALL = {"key": b"k", "range_end": b"l"}
SUPPORTED = (
    ALL,
    {"key": b"k001"},
    {"key": b"missing", "range_end": b"n"},
    *({**ALL, "limit": limit} for limit in (-1, 3, 10, 30, 99, 100, 101)),
    {**ALL, "count_only": True},
    {**ALL, "keys_only": True, "serializable": True},
    {**ALL, "revision": 2, "sort_order": RangeRequest.ASCEND},
)
UNSUPPORTED = (
    ({"sort_order": RangeRequest.DESCEND}, "custom sort orders"),
    ({"sort_target": RangeRequest.MOD}, "custom sort orders"),
    ({"min_mod_revision": 1}, "revision filters"),
    ({"max_create_revision": 9}, "revision filters"),
)


async def chunks_of(channel, request, after_first=None):
    chunks = []
    async with channel.stream(KV["RangeStream"], request) as stream:
        try:
            while True:
                chunks += [it.range_response for it in await stream.receive_all()]
                if after_first is not None:
                    await after_first()
                    after_first = None
        except StreamEnded:
            return chunks


async def test_the_chunks_merged_are_the_range(tmp_path):
    async with serving(tmp_path, 1) as members, proxy_of(members) as address, connect(address) as proxy:
        (node,) = members.all
        puts = [{"request_put": PutRequest(key=b"k%03d" % it, value=b"v")} for it in range(100)]
        await node.call(KV["Txn"], TxnRequest(success=puts))
        await node.put(b"k050", b"later")
        await proxy.unary(KV["Range"], RangeRequest(key=b"k"), timeout=BOUND_S, wait_for_ready=True)
        for channel in (node.channel, proxy):
            for fields in SUPPORTED:
                *others, last = await chunks_of(channel, RangeRequest(**fields))
                assert all(it == RangeResponse(kvs=it.kvs) for it in others)
                merged = RangeResponse.FromString(b"".join(it.SerializeToString() for it in (*others, last)))
                assert merged == await node.call(KV["Range"], RangeRequest(**fields)), fields
            assert [len(it.kvs) for it in await chunks_of(channel, RangeRequest(**ALL))] == [10, 20, 40, 30]
            for fields, text in UNSUPPORTED:
                with pytest.raises(Status, match=text) as raised:
                    await chunks_of(channel, RangeRequest(**ALL, **fields))
                assert raised.value.code == errors.UNIMPLEMENTED


@pytest.mark.slow
async def test_a_large_range_is_read_at_one_revision_as_the_client_takes_it(tmp_path):
    async with serving(tmp_path, 1) as members:
        (node,) = members.all
        for number in range(60):
            await node.put(b"k%03d" % number, bytes(PAGE_BYTES // 2))

        async def overwrite():
            return await node.put(b"k059", b"new")

        async def compact():
            await overwrite()
            await node.call(KV["Compact"], CompactionRequest(revision=node.node.revision))

        chunks = await chunks_of(node.channel, RangeRequest(**ALL), overwrite)
        assert len(chunks[0].kvs) == FIRST_PAGE_KEYS
        assert chunks[0].ByteSize() > SHRINK_ABOVE_BYTES > chunks[-2].ByteSize()
        for page, following in pairwise(chunks[:-1]):  # the last one has whatever is left
            is_too_large = page.ByteSize() > SHRINK_ABOVE_BYTES
            assert len(following.kvs) == (len(page.kvs) // 2 if is_too_large else len(page.kvs))
        assert (chunks[-1].header.revision, chunks[-1].kvs[-1].mod_revision) == (61, 61)
        with pytest.raises(Status, match="compacted"):
            await chunks_of(node.channel, RangeRequest(**ALL), compact)


async def test_a_graceful_stop_lets_it_finish(tmp_path, monkeypatch):
    """etcd's client would not retry it."""
    monkeypatch.setattr("raftd.lifecycle.client_ports.DRAIN_S", BOUND_S)
    has_begun, is_draining, invoke, stop = trio.Event(), trio.Event(), range_stream.invoke, Calls.stop

    async def invoke_late(*arguments):
        has_begun.set()
        await is_draining.wait()
        return await invoke(*arguments)

    async def stop_node():
        await has_begun.wait()
        await node.stop()

    monkeypatch.setattr(range_stream, "invoke", invoke_late)
    monkeypatch.setattr(Calls, "stop", lambda calls, **options: stop(calls, **options) or is_draining.set())
    async with serving(tmp_path, 1) as members, trio.open_nursery() as nursery:
        (node,) = members.all
        puts = [{"request_put": PutRequest(key=b"k%03d" % it, value=b"v")} for it in range(100)]
        await node.call(KV["Txn"], TxnRequest(success=puts))
        nursery.start_soon(stop_node)
        assert sum(len(it.kvs) for it in await chunks_of(node.channel, RangeRequest(**ALL))) == 100
