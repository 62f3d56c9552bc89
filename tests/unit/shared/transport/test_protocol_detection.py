"""A server tells HTTP/1.1 from HTTP/2 wherever TCP splits the first bytes."""

from functools import partial

import pytest
import trio

from raftd.serving.transport.grpc_server import serve
from raftd.shared.transport.sockets import Socket
from tests.support.waiting import BOUND_S


async def no_content(scope, receive, send):
    await send({"type": "http.response.start", "status": 204, "headers": []})
    await send({"type": "http.response.body", "body": b""})


@pytest.mark.parametrize("method", [b"GET", b"POST", b"OPTIONS"])
async def test_a_request_may_arrive_byte_by_byte(monkeypatch, nursery, method):
    receive, unread = Socket.receive, bytearray()

    async def receive_one_byte(socket):
        unread.extend(b"" if unread else await receive(socket))
        return bytes([unread.pop(0)]) if unread else b""

    monkeypatch.setattr(Socket, "receive", receive_one_byte)
    (port,) = await nursery.start(partial(serve, application=no_content, grace_s=0), ["127.0.0.1:0"], [])
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(method + b" / HTTP/1.1\r\nhost: localhost\r\n\r\n")
        with trio.fail_after(BOUND_S):
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 204")
