"""The library's reads do not wait for a member while another could answer."""

import math
from contextlib import nullcontext
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import trio

from clientctl.client import Client
from clientctl.connection.hedged_reads import HedgedReads
from clientctl.requests import range_request
from raftd.shared.pb.rpc_pb2 import RangeResponse
from raftd.shared.session.reads import WaitingRead
from raftd.shared.transport.client.connection import DialedStream
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S

READS = {
    "get": lambda client: client.get("k"),
    "serializable": lambda client: client.get("k", consistency="serializable"),
    "transaction": lambda client: client.txn([], [range_request("k")]),
}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("kind", READS)
async def test_a_read_leaves_a_member_that_does_not_answer(tmp_path, monkeypatch, kind):
    async with serving(tmp_path, 3) as members:
        slow, other = await members.followers()
        await other.put(b"k", b"v")
        async with Client([slow.address, other.address], timeout=BOUND_S) as client:
            revision = (await client.get("k")).header.revision
            monkeypatch.setattr(slow.node, "read", lambda *reads: None)
            for _ in range(2):
                header = (await READS[kind](client)).header
                assert (header.member_id, header.revision) == (other.node.node_id, revision)


@pytest.mark.parametrize(("bytes_per_ack", "moves"), [(1000, False), (0, True)])
async def test_a_winning_hedge_leaves_an_upload_only_if_it_has_stalled(autojump_clock, bytes_per_ack, moves):
    """The hedge is answered between two acknowledgements."""
    link = Mock(addresses=["a", "b"], address="a")
    link.dial.return_value = nullcontext(Mock(unary=AsyncMock(return_value=RangeResponse())))
    pipeline = MagicMock(received_bytes=0, replies_served=0, is_draining=False)
    pipeline.__len__.return_value = 2
    pipeline.oldest_read.return_value = 1, WaitingRead(0, b"", False, 0, math.inf)
    pipeline.moved_bytes = lambda: bytes_per_ack * int(trio.current_time() / 0.04)
    with trio.move_on_after(1):
        await HedgedReads(link, pipeline, Mock(cluster_id=0)).run()
    assert (pipeline.settle_read.called, link.move_to.called) == (True, moves)


@pytest.mark.parametrize("user", [{}, {"user": "ann", "password": "p"}], ids=["anonymous", "password"])
async def test_the_progress_of_an_upload_is_seen(tmp_path, monkeypatch, user):
    async with (
        serving(tmp_path, 1) as members,
        Client([members.all[0].address], timeout=BOUND_S, **user) as client,
    ):
        await client.put("k", "v")
        monkeypatch.setattr(DialedStream, "drained_bytes", lambda _: 10**9)
        assert client._operations._pipeline.moved_bytes() > 10**9
