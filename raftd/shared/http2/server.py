"""The server's side of an HTTP/2 connection: receives requests, and sends replies and statuses.

While replies are small, the answers to grpc-go's bandwidth pings are delayed. Otherwise that client would
ping after every reply. The price is that its flow-control windows grow more slowly on a high-latency link.
"""

from typing import Any, Final

from raftd.shared.http2 import frames
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.shared.http2.connection import PONG_HELD_BYTES, Connection, Failure
from raftd.shared.http2.events import Received
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.frames import ErrorCode, Setting
from raftd.shared.http2.grpc import (
    KNOWN_REQUESTS,
    OK_TRAILERS_BLOCK,
    PREFIX_BYTES,
    RESPONSE_HEADERS_BLOCK,
    PlainReader,
    Request,
    http_refusal,
)
from raftd.shared.http2.header_blocks import Block, Headers, encoded

_STREAM_ID_AT: Final = 5
"""The offset of the stream id in a frame's header."""
# Constant parts of a unary reply, so that it can be built with a single join.
_HEADERS_FRAME_PREFIX: Final = frames.header(
    len(RESPONSE_HEADERS_BLOCK), frames.HEADERS, frames.END_HEADERS, 0
)[:_STREAM_ID_AT]
_TRAILERS_FLAGS: Final = frames.END_HEADERS | frames.END_STREAM
_TRAILERS_FRAME_PREFIX: Final = frames.header(len(OK_TRAILERS_BLOCK), frames.HEADERS, _TRAILERS_FLAGS, 0)[
    :_STREAM_ID_AT
]
_DATA_TYPE_AND_FLAGS: Final = bytes((frames.DATA, 0))

BANDWIDTH_PING: Final = bytes((2, 4, 16, 16, 9, 14, 7, 7))
"""The payload of the pings with which grpc-go probes whether its windows are too small."""

_NOT_GRPC: Final = b"this port speaks gRPC only\n"


class Requested:
    """A call has started. `timeout` is the raw header value."""

    __slots__ = ("request", "stream", "timeout")

    def __init__(self, stream: Stream, request: Request, timeout: bytes | None) -> None:
        self.stream = stream
        self.request = request
        self.timeout = timeout


class ServerConnection(Connection[Request]):
    """A server's connection. `receive` also returns `Requested` events. Requests that are not gRPC are
    refused here, unless `has_pages` is set: then their `request` has an `http_status`, and their messages are
    chunks of the body."""

    def __init__(self, message_bytes_max: int, streams_max: int, *, has_pages: bool = False) -> None:
        super().__init__(KNOWN_REQUESTS, message_bytes_max, {Setting.MAX_CONCURRENT_STREAMS: streams_max})
        self._streams_max = streams_max
        self._has_pages = has_pages
        self._preface = frames.PREFACE
        """The part of the preface that has not arrived yet."""

    def receive(self, data: bytes) -> list[Any]:
        if self._preface and not self.is_over:
            size = min(len(self._preface), len(data))
            if data[:size] != self._preface[:size]:
                self._events = []
                self._fail(Failure(ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface"))
                return self._events
            self._preface, data = self._preface[size:], data[size:]
        return super().receive(data)

    def take_no_more(self) -> None:
        """Refuse streams opened from now on; their clients can safely retry elsewhere."""
        self._accepted_stream_id_max = self.last_stream
        self.go_away(self.last_stream)

    def reply(self, stream: Stream, message: Serialized) -> None:
        """Send a call's single reply and end it. The stream must be open."""
        size = len(message) + PREFIX_BYTES
        outgoing = self.outgoing
        if (
            isinstance(message, Chunks)
            or stream.is_answered
            or not stream.is_remote_closed
            or size > stream.window
            or size > outgoing.window
            or size > outgoing.frame_bytes
            or not outgoing.has_sent_headers
        ):
            self.start(stream)
            self.send(stream, message)
            self.end(stream, OK_TRAILERS_BLOCK)
            return
        # The fast path: the whole reply fits at once, so its three frames are built in one step.
        outgoing.window -= size
        stream_id = stream.id.to_bytes(4, "big")
        outgoing.frames.append(
            b"".join(
                (
                    _HEADERS_FRAME_PREFIX,
                    stream_id,
                    RESPONSE_HEADERS_BLOCK,
                    size.to_bytes(3, "big"),
                    _DATA_TYPE_AND_FLAGS,
                    stream_id,
                    b"\0",
                    (size - PREFIX_BYTES).to_bytes(4, "big"),
                    message,
                    _TRAILERS_FRAME_PREFIX,
                    stream_id,
                    OK_TRAILERS_BLOCK,
                )
            )
        )
        self._forget(stream.id)

    def start(self, stream: Stream) -> None:
        """Send the headers of the response. Idempotent."""
        if not stream.is_answered and stream.id in self.streams:
            stream.is_answered = True
            self.outgoing.add_headers(stream.id, 0, RESPONSE_HEADERS_BLOCK)

    def end(self, stream: Stream, trailers: bytes) -> None:
        """End a call after all its messages. If there were none, `trailers` is the whole response. Does
        nothing if the stream has ended."""
        if stream.id in self.streams:
            stream.is_answered = True
            self._end(stream, self.outgoing.header_frames(stream.id, frames.END_STREAM, trailers))

    def begin_page(self, stream: Stream, status: int, headers: Headers) -> None:
        """Send the headers of a response that is not gRPC, or of an informational one before it."""
        if stream.id in self.streams:
            block = encoded([(b":status", b"%d" % status), *headers])
            self.outgoing.add_headers(stream.id, 0, block)

    def send_page(self, stream: Stream, data: bytes) -> None:
        """Send a part of the body."""
        if stream.id in self.streams:
            self.outgoing.add_data(stream, data)

    def end_page(self, stream: Stream) -> None:
        """End the response."""
        if stream.id in self.streams:
            self._end(stream, frames.frame(frames.DATA, frames.END_STREAM, stream.id))

    def _may_hold_pong(self, payload: bytes) -> bool:
        # Go's client pings after each reply unless a ping is outstanding. For small replies that doubles its
        # packets and measures nothing.
        is_output_small = self._last_output_bytes < PONG_HELD_BYTES and not self.outgoing.unsent_bytes
        return payload == BANDWIDTH_PING and is_output_small

    def _on_ended_before_peer(self, stream: Stream) -> None:
        # This makes gRPC clients stop sending.
        self.reset(stream, ErrorCode.NO_ERROR)

    def _on_header_block(self, stream_id: int, ended: bool, block: Block[Request]) -> None:
        if stream_id in self.streams:
            self._take_trailers(self.streams[stream_id], ended, block.content)
            return
        if stream_id % 2 == 0:
            raise Failure(
                ErrorCode.PROTOCOL_ERROR,
                f"the client opened stream {stream_id}, but even IDs are reserved for the server",
            )
        if stream_id <= self.last_stream:
            # Either the trailers of a call that has ended meanwhile, or a reused stream id, which is an
            # error.
            if not ended or not block.content.is_trailers:
                raise Failure(ErrorCode.STREAM_CLOSED, f"stream {stream_id} was opened twice")
            self._frames_without_data += 1
            return
        self.last_stream = stream_id
        request = block.content
        if request.malformed:
            self._reset_by_id(stream_id, ErrorCode.PROTOCOL_ERROR)
        elif stream_id > self._accepted_stream_id_max or len(self.streams) >= self._streams_max:
            self._reset_by_id(stream_id, ErrorCode.REFUSED_STREAM)
        else:
            stream = Stream(stream_id, self.outgoing.stream_window)
            stream.is_remote_closed = ended
            self.streams[stream_id] = stream
            # `http_status` is set only for a request that is not gRPC.
            if request.http_status and self._has_pages:
                stream.reader = PlainReader(0)
            if request.http_status and not self._has_pages:
                self._answer_in_text(stream, request.http_status)
            else:
                self._events.append(Requested(stream, request, block.timeout))
                if ended:
                    self._events.append(Received(stream, [], True))

    def _answer_in_text(self, stream: Stream, http_status: int) -> None:
        """Answer a request that is not gRPC with a readable explanation."""
        self.outgoing.add_headers(stream.id, 0, http_refusal(http_status))
        self.outgoing.add_data(stream, _NOT_GRPC)
        self._end(stream, frames.frame(frames.DATA, frames.END_STREAM, stream.id))

    def _take_trailers(self, stream: Stream, ended: bool, trailers: Request) -> None:
        """Handle request trailers. gRPC clients send none, but they still end the stream."""
        if stream.is_remote_closed:
            self._reset_for_violation(stream, ErrorCode.STREAM_CLOSED)
        elif not ended or not trailers.is_trailers:
            self._reset_for_violation(stream, ErrorCode.PROTOCOL_ERROR)
        else:
            self._take_data(stream.id, frames.END_STREAM, b"")

    def _is_idle(self, stream_id: int) -> bool:
        return stream_id > self.last_stream or stream_id % 2 == 0
