"""A client that answers no pings is disconnected only if the server is waiting for it, and then with
GOAWAY."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from raftd.serving.transport import connection
from raftd.serving.transport.grpc_server import serve
from raftd.shared.budgets import STALL_S
from raftd.shared.http2 import frames
from raftd.shared.http2.grpc import request_block
from tests.support.waiting import let_pass
from tests.unit.http2.wire import SETTINGS, data, headers, message, split
from tests.unit.shared.service import Host

PUT = request_block("/etcdserverpb.KV/Put", "localhost", "http", ())
STREAM = request_block("/raftd.peer.Peer/Control", "localhost", "http", ())
CALL = headers(3, block=PUT) + data(message(b""), 3, frames.END_STREAM)
UNFINISHED_HEADERS = CALL[:4] + b"\0" + headers(3, block=PUT)[5:]
"""A whole frame, but without the flag END_HEADERS."""


@asynccontextmanager
async def silent_after(clock, sent, seconds):
    async with trio.open_nursery() as nursery:
        [port] = await nursery.start(partial(serve, grace_s=0), ["127.0.0.1:0"], Host().services())
        async with await trio.open_tcp_stream("127.0.0.1", port) as client:
            await client.send_all(frames.PREFACE + SETTINGS + sent)
            await client.receive_some()
            await let_pass(clock, seconds)
            yield client
        nursery.cancel_scope.cancel()


async def frames_until_the_end(client):
    return split(b"".join([part async for part in client]))


@pytest.mark.parametrize("sent", [b"", headers(block=STREAM)], ids=["no call", "an open stream"])
async def test_an_idle_client_makes_its_next_call(mock_clock, sent):
    async with silent_after(mock_clock, sent, 3 * STALL_S) as client:
        await client.send_all(CALL)
        received = b""
        while b"grpc-status" not in received:
            received += (part := await client.receive_some())
            assert part
    assert [frame.kind for frame in split(received)].count(frames.PING) == 1


@pytest.mark.parametrize(
    "sent",
    [CALL[:5], UNFINISHED_HEADERS, headers(block=PUT), headers(block=STREAM) + data(message(b"abc")[:-1])],
    ids=["half a frame", "half the headers", "headers without a request", "half a message"],
)
async def test_a_client_that_owes_something_is_dismissed(mock_clock, sent):
    async with silent_after(mock_clock, sent, 1.5 * STALL_S) as client:
        assert (await frames_until_the_end(client))[-1].kind == frames.GOAWAY


async def test_open_streams_do_not_outlast_their_client_for_ever(mock_clock, monkeypatch):
    monkeypatch.setattr(connection, "SILENT_WITH_CALLS_S", 2 * STALL_S)
    async with silent_after(mock_clock, headers(block=STREAM), 2.5 * STALL_S) as client:
        assert (await frames_until_the_end(client))[-1].kind == frames.GOAWAY
