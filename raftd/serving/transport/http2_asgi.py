"""Serves HTTP/2 requests that are not gRPC with an ASGI application: JSON, /health and /metrics.

A client that speaks both HTTP versions, such as curl, chooses HTTP/2 over TLS.
`raftd.serving.transport.http1` serves the same application over HTTP/1.1.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import trio

from raftd.shared.http2.chunks import Serialized, pieces_of
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.header_blocks import Headers
from raftd.shared.http2.server import ServerConnection
from raftd.shared.transport.call import Call
from raftd.shared.transport.method import Method
from raftd.shared.transport.stream import StreamEnded
from raftd.shared.transport.write_coalescing import Output


def page_method(path: str) -> Method:
    """Return a placeholder method for a plain HTTP request."""
    return Method(
        path=path,
        client_streaming=False,
        server_streaming=False,
        encode_request=bytes,
        decode_request=bytes,
        encode_reply=lambda reply: b"",
        decode_reply=bytes,
    )


class Http2Responder:
    """Implements `asgi.Responder`. The messages of `call` are the chunks of the request body."""

    def __init__(
        self,
        http2: ServerConnection,
        output: Output,
        stream: Stream,
        call: Call,
        headers: Iterable[tuple[bytes, bytes]],
    ) -> None:
        self._expects_continue = (b"expect", b"100-continue") in [
            (name, value.lower()) for name, value in headers
        ]
        """True while the client waits for permission to send its body."""
        self._http2 = http2
        self._output = output
        self._stream = stream
        self._call = call
        self._has_whole_body = False
        """True once the application has received the whole body."""

    async def receive(self) -> Mapping[str, Any]:
        if self._expects_continue and not self._stream.is_remote_closed:
            self.begin(100, [])
            self._output.send()
        if self._has_whole_body:
            # After the body, `receive` waits for the client to disconnect, which cancels this task.
            await trio.sleep_forever()
        try:
            body = b"".join(await self._call.receive_all())
        except StreamEnded:
            self._has_whole_body = True
            return {"type": "http.request", "body": b""}
        return {"type": "http.request", "body": body, "more_body": True}

    def begin(self, status: int, headers: Headers) -> None:
        self._expects_continue = False
        self._http2.begin_page(self._stream, status, headers)

    async def write(self, body: Serialized, *, is_last: bool) -> None:
        if body:
            for piece in pieces_of(body):
                self._http2.send_page(self._stream, piece)
            self._output.send()
        await self._call.idle()
        if is_last:
            self._http2.end_page(self._stream)
            self._output.send()
