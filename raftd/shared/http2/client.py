"""The client's side of an HTTP/2 connection: sends requests, and receives replies and statuses."""

from typing import Final, NamedTuple

from raftd.shared.errors import (
    CANCELLED,
    INTERNAL,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    UNKNOWN,
)
from raftd.shared.http2 import frames
from raftd.shared.http2.connection import Connection, Failure
from raftd.shared.http2.events import Received
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.frames import ErrorCode, Setting
from raftd.shared.http2.grpc import KNOWN_RESPONSES, Metadata, Response
from raftd.shared.http2.header_blocks import Block

_CODES_OF_HTTP: Final = {
    400: INTERNAL,
    401: UNAUTHENTICATED,
    403: PERMISSION_DENIED,
    404: UNIMPLEMENTED,
    429: UNAVAILABLE,
    502: UNAVAILABLE,
    503: UNAVAILABLE,
    504: UNAVAILABLE,
}
"""gRPC's mapping of HTTP statuses, for responses that do not come from a gRPC server."""
_CODES_OF_RESETS: Final = {
    ErrorCode.NO_ERROR: UNAVAILABLE,
    ErrorCode.REFUSED_STREAM: UNAVAILABLE,
    ErrorCode.CANCEL: CANCELLED,
    ErrorCode.ENHANCE_YOUR_CALM: RESOURCE_EXHAUSTED,
    ErrorCode.INADEQUATE_SECURITY: PERMISSION_DENIED,
}


LARGE_REPLY_WINDOW: Final = 3 * 1024 * 1024
"""Extra window for a large reply. Between busy processes, each wait for a window update takes milliseconds;
but a larger window makes other replies on the connection queue behind more data."""


class Ended(NamedTuple):
    """A call has ended, with this status and these trailers."""

    stream: Stream
    code: int
    text: str
    metadata: Metadata


class ClientConnection(Connection[Response]):
    """A client's connection. `receive` also returns `Ended` events."""

    held_bytes_max = frames.STREAM_MAX
    """Effectively unlimited: the client requested the replies, and a range may return the whole store."""

    def __init__(self, message_bytes_max: int) -> None:
        super().__init__(KNOWN_RESPONSES, message_bytes_max, {Setting.ENABLE_PUSH: 0})
        self.outgoing.frames.insert(0, frames.PREFACE)
        self._accepted_stream_id_max = 0
        self.streams_max = frames.STREAM_MAX
        """The server's limit on concurrent streams."""
        self._is_new = True

    @property
    def can_open_stream(self) -> bool:
        """True if another stream may be opened now."""
        return len(self.streams) < self.streams_max and self.last_stream < frames.STREAM_MAX - 1

    def open(self, block: bytes) -> Stream:
        """Start a call with the header block `block`."""
        # A client's stream ids are odd: 1, 3, 5 and so on.
        self.last_stream += 1 if self._is_new else 2
        self._is_new = False
        stream = Stream(self.last_stream, self.outgoing.stream_window)
        self.streams[stream.id] = stream
        self.outgoing.add_headers(stream.id, 0, block)
        return stream

    def expect_large_reply(self, stream: Stream) -> None:
        """Receive a call's reply as `Chunks`, and grant it a larger window."""
        stream.as_chunks = True
        stream.ungranted_bytes -= LARGE_REPLY_WINDOW
        self._send_window_update(stream.id, LARGE_REPLY_WINDOW)

    def widen_window(self, stream: Stream, extra_bytes: int) -> None:
        """Permanently enlarge the windows of a stream and of the connection."""
        if stream.id in self.streams:
            stream.extra_window += extra_bytes
            self._send_window_update(0, extra_bytes)
            self._send_window_update(stream.id, extra_bytes)

    def end(self, stream: Stream) -> None:
        """Half-close a stream: no more messages follow."""
        if not stream.has_ended_here and stream.id in self.streams:
            self._end(stream, frames.frame(frames.DATA, frames.END_STREAM, stream.id))

    def _apply_setting(self, name: int, value: int) -> None:
        if name == Setting.MAX_CONCURRENT_STREAMS:
            self.streams_max = value
        super()._apply_setting(name, value)

    def _on_header_block(self, stream_id: int, ended: bool, block: Block[Response]) -> None:
        stream = self.streams.get(stream_id)
        if stream is None:
            if self._is_idle(stream_id):
                raise Failure(
                    ErrorCode.PROTOCOL_ERROR, f"a response on stream {stream_id}, which is not open"
                )
            self._frames_without_data += 1
            return
        response = block.content
        if stream.received_bytes and not stream.is_answered:
            self._reset_for_violation(stream, ErrorCode.PROTOCOL_ERROR)
            return
        if not ended:
            if 100 <= response.http_status < 200:
                self._frames_without_data += 1  # informational; the real response follows
            else:
                self._on_response_headers(stream, response)
            return
        stream.is_remote_closed = True
        if stream.reader.held_bytes and not response.code:  # a server may cut off a reply, and say why
            self._finish(stream, INTERNAL, "the last message is incomplete", ())
        elif response.code is not None:
            self._finish(stream, response.code, response.text, response.metadata)
        elif stream.is_answered:
            self._finish(stream, UNKNOWN, "the server did not send a status", response.metadata)
        else:
            self._finish(stream, *_status_of_non_grpc(response), ())

    def _on_response_headers(self, stream: Stream, response: Response) -> None:
        if stream.is_answered or not response.http_status:
            self._reset_for_violation(stream, ErrorCode.PROTOCOL_ERROR)
            return
        stream.is_answered = True
        if response.http_status != 200 or not response.is_grpc:
            self._finish(stream, *_status_of_non_grpc(response), ())

    def _finish(self, stream: Stream, code: int, text: str, metadata: Metadata) -> None:
        self._close_stream(stream)
        self._events.append(Ended(stream, code, text, metadata))

    def _refuse(self, stream: Stream, code: int, text: str) -> None:
        super()._refuse(stream, code, text)
        self._close_stream(stream)

    def _close_stream(self, stream: Stream) -> None:
        if stream.has_ended_here and stream.is_remote_closed:
            self._forget(stream.id)
        else:
            self.reset(stream, ErrorCode.NO_ERROR if stream.is_remote_closed else ErrorCode.CANCEL)

    def _take_data(self, number: int, flags: int, payload: bytes) -> None:
        super()._take_data(number, flags, payload)
        if flags & frames.END_STREAM and self._events:
            last = self._events[-1]
            if type(last) is Received and last.ended:
                self._finish(last.stream, UNKNOWN, "the server did not send a status", ())

    def _is_idle(self, stream_id: int) -> bool:
        """True if no such stream has ever been opened, which RFC 9113 calls idle."""
        return stream_id > self.last_stream or stream_id % 2 == 0


def meaning_of_reset(code: int) -> tuple[int, str]:
    """Return the status of a call whose stream was reset."""
    if code in _CODES_OF_RESETS:
        return _CODES_OF_RESETS[ErrorCode(code)], "the server ended the call"
    return INTERNAL, f"the server ended the call with HTTP/2 error {code}"


def _status_of_non_grpc(response: Response) -> tuple[int, str]:
    code = _CODES_OF_HTTP.get(response.http_status, UNKNOWN)
    content = response.content_type or "no content"
    return code, f"not a gRPC response: HTTP status {response.http_status}, {content}"
