"""Requests by HTTP/2 that are not gRPC, for an ASGI application: JSON, /health and /metrics.

A client that speaks both versions of HTTP, such as curl, chooses HTTP/2 with TLS; by HTTP/1.1
`raftd.shared.transport.server.http1` serves the same application.
"""

from collections.abc import Mapping
from typing import Any

import trio

from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.header_blocks import Headers
from raftd.shared.http2.server import ServerConnection
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Method
from raftd.shared.transport.stream import StreamEnded
from raftd.shared.transport.write_coalescing import Output


def page_method(path: str) -> Method:
    """Return what stands for the method of a call."""
    return Method(path, False, False, bytes, bytes, lambda reply: b"", bytes)


class Page:
    """See `asgi.Responder`. The messages of `call` are the request's body as it arrives."""

    def __init__(self, http2: ServerConnection, output: Output, stream: Stream, call: Call) -> None:
        self._http2 = http2
        self._output = output
        self._stream = stream
        self._call = call
        self._has_all = False
        """True if the application has got the whole body."""

    async def receive(self) -> Mapping[str, Any]:
        if self._has_all:
            # Who asks after the end of the body waits for the client to leave. That cancels all of this.
            await trio.sleep_forever()
        try:
            body = b"".join(await self._call.receive_all())
        except StreamEnded:
            self._has_all = True
            return {"type": "http.request", "body": b""}
        return {"type": "http.request", "body": body, "more_body": True}

    def begin(self, status: int, headers: Headers) -> None:
        self._http2.begin_page(self._stream, status, headers)

    async def write(self, body: bytes, *, is_last: bool) -> None:
        if body:
            self._http2.send_page(self._stream, body)
            self._output.send()
        await self._call.idle()
        if is_last:
            self._http2.end_page(self._stream)
            self._output.send()
