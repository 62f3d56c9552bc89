"""One connection to a server, and the calls on it."""

import math
import time
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final

import trio

from raftd.shared.errors import (
    CANCELLED,
    INTERNAL,
    NO_ANSWER,
    OUTCOMES_BY_TEXT,
    UNAVAILABLE,
    NotTaken,
    Status,
)
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.client import ClientConnection, Ended, meaning_of_reset
from raftd.shared.http2.events import Broken, GoingAway, Ponged, Received, Refused, Reset, Writable
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.frames import ErrorCode
from raftd.shared.http2.grpc import Metadata, request_block, timeout_header
from raftd.shared.http2.header_blocks import encoded
from raftd.shared.limits import CACHE_ENTRIES
from raftd.shared.metadata import USER_AGENT
from raftd.shared.outcomes import Outcome
from raftd.shared.reason_codec import REASON_TRAILER, received_status
from raftd.shared.reasons import Reason
from raftd.shared.tasks.awake_clock import awake_time, sleep_awake
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.interrupts import uninterrupted
from raftd.shared.tasks.waiters import Waiters
from raftd.shared.transport.call import OUTCOME_TRAILER, text_metadata
from raftd.shared.transport.client.ping_backoff import COMPLAINT, on_complaint, ping_pause_s
from raftd.shared.transport.http2_stream import StreamMessages
from raftd.shared.transport.method import Method
from raftd.shared.transport.options import FEW_STREAMS, Liveness
from raftd.shared.transport.sockets import REPLIES_READ_BYTES, Socket
from raftd.shared.transport.stream import StreamEnded
from raftd.shared.transport.write_coalescing import Output

_CONNECTION_LOST: Final = Status(UNAVAILABLE, "the connection was lost")


class _UnaryCall:
    """A pending unary call."""

    __slots__ = ("done", "failure", "reply")

    def __init__(self) -> None:
        self.done = trio.Event()
        self.reply: Serialized | None = None
        self.failure: Status | None = None


class DialedStream(StreamMessages):
    """The client's end of a streaming call; `Channel.stream` yields it."""

    def __init__(self, method: Method, connection: DialedConnection, stream: Stream) -> None:
        super().__init__(method.encode_request, method.decode_reply)
        self.carry(connection, stream)
        self.metadata: Mapping[str, str] = {}
        self.trailing_metadata: Mapping[str, str] = {}
        self._connection = connection
        self._is_finished = False
        self._error: Status | None = None

    def drained_bytes(self) -> int:
        """Return `Socket.drained_bytes` of the stream's connection."""
        return self._connection.drained_bytes()

    def close_sending(self) -> None:
        """Half-close the stream. Queued messages are still sent, and the server may keep replying."""
        self._connection.end_stream(self._stream)

    def widen_window(self, extra_bytes: int) -> None:
        """Let the server keep this many more bytes in flight, so that a slow link is filled."""
        self._connection.widen_window(self._stream, extra_bytes)

    def finish(self, error: Status | None, trailing_metadata: Mapping[str, str]) -> None:
        """End the call, with or without an error."""
        self._is_finished = True
        self._error = error
        self.trailing_metadata = trailing_metadata
        self.close()

    @uninterrupted
    def close(self) -> None:
        """Cancel the call unless it has ended. Messages that have already arrived can still be read."""
        if not self._is_closed:
            self.on_closed()
            self._connection.leave_stream(self._stream)

    def _end(self) -> Exception:
        assert self._is_finished, "the stream is used after its block"
        error = self._error
        return StreamEnded() if error is None else error.copy()


class DialedConnection:
    """A client's HTTP/2 connection. `authority` is the server's address as sent in requests."""

    def __init__(
        self,
        socket: Socket,
        authority: str,
        scheme: str,
        message_bytes_max: int,
        liveness: Liveness,
    ) -> None:
        self._socket = socket
        self._authority, self._scheme = authority, scheme
        self._http2 = ClientConnection(message_bytes_max)
        self._liveness = liveness
        self._output = Output(self._http2, socket)
        self._header_blocks: dict[tuple[str, tuple[tuple[str, str], ...]], bytes] = {}
        self._received_at = time.monotonic()
        self._keep_alive_scope = trio.CancelScope()
        self.handshake_done = trio.Event()
        """Set when the server has sent its settings, or the connection has ended."""
        self.takes_calls = True
        self._stream_slot_waiters = Waiters()
        self._pings: deque[trio.Event] = deque()
        """One event for each unacknowledged ping, in order."""
        self._protocol_failure: Status | None = None

    @property
    def read_bytes(self) -> int:
        return self._socket.read_bytes

    def drained_bytes(self) -> int:
        return self._socket.drained_bytes()

    @property
    def unsent_bytes(self) -> int:
        return self._output.unsent_bytes

    @property
    def failure(self) -> Status | OSError | None:
        """Why the connection ended; None if the server simply closed it."""
        return self._protocol_failure or self._socket.failure

    async def run(self) -> None:
        """Send keepalive pings until the connection ends."""
        with self._keep_alive_scope:
            await self._keep_alive()

    def start(self) -> None:
        """Send the preface, and start receiving."""
        self._output.send()
        self._socket.read_by(self._on_data, REPLIES_READ_BYTES)

    def _on_data(self, data: bytes) -> None:
        self._received_at = time.monotonic()
        try:
            if data:
                self._process(data)
            if not data or self._http2.is_over or not (self.takes_calls or self._http2.streams):
                self.close()
        except Exception as error:
            self.close(Status(INTERNAL, f"unexpected {type(error).__name__} in the connection: {error}"))

    # Calls.

    async def unary(
        self,
        path: str,
        request: bytes,
        deadline: float,
        metadata: Mapping[str, str] | None,
        as_chunks: bool = False,
    ) -> Serialized:
        """Call a unary method. Raises Status or NotTaken. Cancelling this cancels the call."""
        call = _UnaryCall()
        stream = await self._open_stream(path, deadline, metadata)
        stream.call = call
        if as_chunks:
            self._http2.expect_large_reply(stream)
        self._http2.send(stream, request)
        self.end_stream(stream)
        try:
            await call.done.wait()
        finally:
            self.leave_stream(stream)
        if call.failure is not None:
            raise call.failure
        if call.reply is None:
            raise Status(UNAVAILABLE, "the server did not send a reply")
        return call.reply

    async def stream(
        self, method: Method, deadline: float, metadata: Mapping[str, str] | None
    ) -> DialedStream:
        """Begin a streaming call. Raises NotTaken."""
        http2_stream = await self._open_stream(method.path, deadline, metadata)
        stream = DialedStream(method, self, http2_stream)
        http2_stream.call = stream
        self._send_soon()
        return stream

    def ping(self) -> trio.Event:
        """Send a ping. The event is set when the server acknowledges it, or the connection ends."""
        acknowledged = trio.Event()
        self._pings.append(acknowledged)
        self._http2.ping()
        self._output.send()
        return acknowledged

    async def _open_stream(self, path: str, deadline: float, metadata: Mapping[str, str] | None) -> Stream:
        while self.takes_calls and not self._http2.can_open_stream:
            await self._stream_slot_waiters.park()
        if not self.takes_calls:
            raise NotTaken(UNAVAILABLE, "the connection is not accepting new calls", Outcome.NOT_DONE)
        block = self._header_block(path, tuple(metadata.items()) if metadata else ())
        if deadline != math.inf:
            block += encoded([timeout_header(max(0.0, deadline - current_time()))])
        return self._http2.open(block)

    def _header_block(self, path: str, metadata: tuple[tuple[str, str], ...]) -> bytes:
        block = self._header_blocks.get((path, metadata))
        if block is None:
            if len(self._header_blocks) >= CACHE_ENTRIES:
                self._header_blocks.clear()
            headers = {"user-agent": USER_AGENT, **dict(metadata)}
            block = request_block(path, self._authority, self._scheme, headers.items())
            self._header_blocks[path, metadata] = block
        return block

    # Input.

    def _process(self, data: bytes) -> None:
        """Process received bytes. Called by the poller, which Ctrl-C does not interrupt."""
        was_handshake_done = self._http2.is_handshake_done
        self._output.wait()
        for event in self._http2.receive(data):
            kind = type(event)
            if isinstance(event, Received):
                owner = event.stream.call
                if type(owner) is _UnaryCall:
                    event.stream.untaken_bytes = 0
                    if event.messages:
                        owner.reply = event.messages[0]
                elif owner is not None:  # None if the caller has gone
                    owner.on_messages(event.messages, False)
            elif kind is Ended:
                failure = (
                    None if event.code == 0 else status_of_trailers(event.code, event.text, event.metadata)
                )
                self._finish_call(event.stream, failure, event.metadata)
            elif kind is Writable:
                _notify_writable(event.stream)
            elif kind is Reset:
                self._finish_call(event.stream, _status_of_reset(event.code))
            elif kind is Refused:
                self._finish_call(event.stream, event.status)
                self._http2.reset(event.stream, ErrorCode.CANCEL)
            elif kind is Ponged and self._pings:
                self._pings.popleft().set()
            elif kind is GoingAway:
                self._on_go_away(event)
            elif kind is Broken:
                self._protocol_failure = _not_http2(data, event.text)
                self.close(self._protocol_failure)
        if self._http2.is_handshake_done and not was_handshake_done:
            self.handshake_done.set()
        self._output.send()

    def _on_go_away(self, event: GoingAway) -> None:
        if event.text == COMPLAINT:
            on_complaint(self._authority)
        self._stop_new_calls()
        for stream in list(self._http2.streams.values()):
            if stream.id > event.last_stream:
                self._http2.reset(stream, ErrorCode.CANCEL)
                self._finish_call(
                    stream, NotTaken(UNAVAILABLE, "the server is not accepting new calls", Outcome.NOT_DONE)
                )

    def _finish_call(self, stream: Stream, failure: Status | None, metadata: Metadata = ()) -> None:
        owner = stream.call
        if type(owner) is _UnaryCall:
            owner.failure = failure
            owner.done.set()
        elif owner is not None:
            owner.finish(failure, text_metadata(metadata))
        stream.call = None
        self._stream_slot_waiters.unpark()

    def _stop_new_calls(self) -> None:
        if self.takes_calls:
            self.takes_calls = False
            self._stream_slot_waiters.unpark_all()

    async def _keep_alive(self) -> None:
        """Ping the server, and close the connection if the server neither answers nor reads the output that
        is queued before the ping. The server's process may be hung even though its machine is up."""
        ping_after_s, timeout_s, pings_without_calls, pause_s = self._liveness
        pause_s = ping_pause_s(self._authority, pause_s)
        pinged_at = -math.inf
        while True:
            wait_s = max(self._received_at + ping_after_s, pinged_at + pause_s) - time.monotonic()
            if wait_s > 0:
                await trio.sleep(wait_s)
                continue
            if self._http2.streams or pings_without_calls:
                pinged_at = time.monotonic()
                self._socket.progress_at()  # the first sample
                self.ping()
                await sleep_awake(timeout_s)
                while self._received_at < pinged_at:
                    left_s = self._socket.progress_at() + timeout_s - awake_time()
                    if left_s <= 0:
                        self.close(NO_ANSWER.status())
                    await sleep_awake(left_s)
            else:
                await trio.sleep(max(ping_after_s, pause_s))

    def _send_soon(self) -> None:
        self._output.send_soon(alone=len(self._http2.streams) <= FEW_STREAMS)

    # For `DialedStream`.

    def send_messages(self, stream: Stream, messages: Sequence[Serialized]) -> None:
        assert not stream.has_ended_here, "message sent after close_sending()"
        self._http2.send_all(stream, messages)
        self._send_soon()

    def widen_window(self, stream: Stream, extra_bytes: int) -> None:
        self._http2.widen_window(stream, extra_bytes)
        self._send_soon()

    def on_taken(self, stream: Stream, size: int) -> None:
        self._http2.taken(stream, size)
        if self._http2.outgoing.frames:
            self._send_soon()

    @uninterrupted
    def end_stream(self, stream: Stream) -> None:
        self._http2.end(stream)
        self._send_soon()

    @uninterrupted
    def leave_stream(self, stream: Stream) -> None:
        """Cancel a call whose reply is no longer wanted. Does nothing if it has ended."""
        stream.call = None
        if stream.id in self._http2.streams:
            self._http2.reset(stream, ErrorCode.CANCEL)
            self._send_soon()
            self._stream_slot_waiters.unpark()

    def on_writable(self) -> None:
        """Called when the socket accepts more data."""
        self._output.resume()
        for stream in self._http2.streams.values():
            _notify_writable(stream)

    # Shutdown.

    @uninterrupted
    def close(self, reason: Status = _CONNECTION_LOST) -> None:
        """Fail the calls in flight and close the connection. Idempotent."""
        self._stop_new_calls()
        streams = list(self._http2.streams.values())
        self._http2.streams.clear()
        for stream in streams:
            self._finish_call(stream, reason.copy())
        self._output.close()
        self._keep_alive_scope.cancel()
        while self._pings:
            self._pings.popleft().set()
        self.handshake_done.set()


def status_of_trailers(code: int, text: str, metadata: Metadata) -> Status:
    trailers = text_metadata(metadata)
    outcome = OUTCOMES_BY_TEXT.get(trailers.get(OUTCOME_TRAILER, ""))
    if code == CANCELLED:
        code, text = UNAVAILABLE, f"the server ended the call ({text})"
    return received_status(code, text, trailers.get(REASON_TRAILER, ""), outcome)


def _status_of_reset(code: int) -> Status:
    if code == ErrorCode.REFUSED_STREAM:
        return NotTaken(UNAVAILABLE, "the server is not accepting new calls", Outcome.NOT_DONE)
    return status_of_trailers(*meaning_of_reset(code), ())


def _not_http2(data: bytes, violation: str) -> Status:
    """Return the failure for data that are not HTTP/2. Our own server explains itself in HTTP/1."""
    response = data.decode("ascii", "replace") if data.startswith(b"HTTP/1.") else ""
    head, _, body = response.partition("\r\n\r\n")
    message = body[:200].partition("\n")[0].strip() or violation
    reason = head.partition(f"\r\n{REASON_TRAILER}: ")[2].partition("\r\n")[0]
    refusal = received_status(UNAVAILABLE, message, reason)
    if refusal.reason is Reason.STANDS_ASIDE:
        return refusal
    return Status(UNAVAILABLE, f"the server does not speak HTTP/2: {message}")


def _notify_writable(stream: Stream) -> None:
    if stream.call is not None and type(stream.call) is not _UnaryCall:
        stream.call.on_writable()
