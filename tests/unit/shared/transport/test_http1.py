"""How an HTTP/1.1 response reaches the socket."""

from functools import partial

import pytest
import trio

from raftd.serving.transport.grpc_server import serve
from raftd.shared.http2.chunks import Chunks
from raftd.shared.transport.sockets import Socket
from tests.support.waiting import BOUND_S


@pytest.mark.parametrize(
    ("message", "ending"),
    [
        ({"body": b"ok"}, b"\r\n\r\nok"),
        ({"body": b""}, b"\r\n\r\n"),
        ({"body": b"ok", "more_body": True}, b"\r\n\r\n2\r\nok\r\n"),
        ({"body": b"", "more_body": True}, b"\r\n\r\n"),
        ({"body": Chunks([b"large"])}, b"\r\n\r\n"),
    ],
)
async def test_the_headers_leave_with_a_small_body(monkeypatch, nursery, message, ending):
    async def page(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", **message})
        await trio.sleep_forever()

    sender, writes = trio.open_memory_channel(10)
    monkeypatch.setattr(Socket, "send", lambda socket, data: sender.send_nowait(data))
    (port,) = await nursery.start(partial(serve, application=page, grace_s=0), ["127.0.0.1:0"], [])
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(b"GET /health HTTP/1.1\r\nhost: localhost\r\n\r\n")
        with trio.fail_after(BOUND_S):
            first = await writes.receive()
    assert first.startswith(b"HTTP/1.1 200")
    assert first.endswith(ending)
