"""An HTTP/1.1 server connection for an ASGI application: JSON, health checks and metrics.

Requests are answered one at a time; a pipelined request waits.
"""

import math
from collections.abc import Mapping
from typing import Any, Final, cast

import h11
import trio

from raftd.serving.transport import asgi
from raftd.serving.transport.admission import Admission
from raftd.shared.budgets import SMALL_BYTES, STALL_S
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Chunks, Serialized, pieces_of
from raftd.shared.http2.header_blocks import Headers
from raftd.shared.reason_codec import REASON_TRAILER
from raftd.shared.tasks.awake_clock import Timeout, awake_time
from raftd.shared.tls.identity import Identity
from raftd.shared.transport.options import STREAM_BYTES
from raftd.shared.transport.sockets import Socket

LOGGED_PATH_BYTES: Final = 100
_METHODS: Final = (
    b"GET ",
    b"HEAD ",
    b"POST ",
    b"PUT ",
    b"DELETE ",
    b"OPTIONS ",
    b"PATCH ",
    b"CONNECT ",
    b"TRACE ",
)


def is_http1(data: bytes) -> bool:
    """True if a connection's first bytes start an HTTP/1 request."""
    return data.startswith(_METHODS)


def may_become_http1(data: bytes) -> bool:
    """True if a connection's first bytes are an incomplete HTTP method name."""
    return bool(data) and any(method.startswith(data) for method in _METHODS) and not is_http1(data)


def answer_in_text(message: str, encoded_reason: str = "") -> bytes:
    """Return a plain-text 400 response for a client that has come to the wrong port."""
    text = f"{message}\n".encode()
    head = f"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: {len(text)}\r\n"
    if encoded_reason:
        head += f"{REASON_TRAILER}: {encoded_reason}\r\n"
    return head.encode() + b"connection: close\r\n\r\n" + text


class Http1Connection:
    """One HTTP/1.1 connection; see `raftd.serving.transport.admission.Connection`. `scope` is added to the
    ASGI scope of each request. As in etcd, an idle connection stays open, or a client with a connection pool
    could lose its next request."""

    can_move = True

    def __init__(
        self,
        socket: Socket,
        application: asgi.Application,
        scope: asgi.Scope,
        admission: Admission,
        peer: str,
        identity: Identity | None = None,
    ) -> None:
        self._idle_timeout: Timeout | None = None
        """Set while waiting for the next request."""
        self.peer = peer
        self.identity = identity
        self._account = admission.open(self)
        self._queued_bytes = 0
        """The part of a large body that has not been passed to the socket yet."""
        self._counted_bytes = 0
        """The unsent bytes that the account has been told of."""
        self._unsent_headers = b""
        self._is_stopping = False
        self._is_moving = False
        self._has_served = False
        self._serving_scope = trio.CancelScope()
        self._protocol_error: h11.RemoteProtocolError | None = None
        """Why the rest of the request cannot be read."""
        self.has_ended = trio.Event()
        self._socket = socket
        self._application = application
        self._scope = {**scope, "account": self._account}
        self._h11 = h11.Connection(h11.SERVER, SMALL_BYTES)
        self._writable = trio.Event()

    async def run(self, data: bytes = b"") -> None:
        """Serve until the client disconnects or times out. `data` has already been received."""
        if data:
            self._h11.receive_data(data)
        try:
            with self._serving_scope:
                while await self._answer_next():
                    self._h11.start_next_cycle()
        finally:
            self._account.close()
            self.has_ended.set()

    def close(self) -> None:
        """Close now, aborting any request in flight."""
        self._serving_scope.cancel()

    @property
    def has_calls(self) -> bool:
        return self._idle_timeout is None

    def drop_stalled(self, stall_s: float, status: Status) -> bool:
        is_stalled = awake_time() - self._socket.progress_at() >= stall_s and self._socket.unsent_bytes > 0
        if is_stalled:
            self.evict()
        return is_stalled

    def evict(self) -> None:
        self.close()
        self._socket.close()  # the descriptor is needed now

    def stop(self) -> None:
        """Accept no further requests."""
        self._is_stopping = True
        if self._idle_timeout is not None:
            self._idle_timeout.scope.cancel()

    def ask_to_move(self) -> None:
        """Announce in the next response that the connection will close. Unlike `stop`, this cannot race with
        a request that is on its way."""
        self._is_moving = True

    def ask_to_reconnect(self) -> None:
        """Close the connection once it is idle. The first call lets a request in flight finish; a second call
        does not."""
        if self._is_stopping:
            self.close()
        self.stop()

    def on_writable(self) -> None:
        """Called when the socket accepts more data."""
        self._recount_unsent()
        self._writable.set()

    def _recount_unsent(self) -> None:
        if change_bytes := self._socket.unsent_bytes + self._queued_bytes - self._counted_bytes:
            self._counted_bytes += change_bytes
            self._account.count_unsent(change_bytes)

    async def _answer_next(self) -> bool:
        """Return True if another request may follow."""
        try:
            event: Any = None
            with Timeout(math.inf) as self._idle_timeout:
                while not self._is_stopping and (event := self._h11.next_event()) is h11.NEED_DATA:
                    if math.isinf(self._idle_timeout.seconds) and self._has_request_begun():
                        self._idle_timeout.restart(STALL_S)
                    self._h11.receive_data(await self._socket.receive())
                self._has_served = True
            self._idle_timeout = None
            if not isinstance(event, h11.Request):
                return False
            await self._answer(event)
            if self._protocol_error is not None:
                await self._refuse(self._protocol_error)
            await self._drain(0)
            while self._h11.their_state is h11.SEND_BODY and self._h11.next_event() is not h11.NEED_DATA:
                pass  # skip the unread body; if more is to come, the connection is closed
        except h11.RemoteProtocolError as error:
            await self._refuse(error)
        are_both_done = self._h11.our_state is h11.DONE and self._h11.their_state is h11.DONE
        return are_both_done and not self._is_stopping

    def _has_request_begun(self) -> bool:
        """False while a client that has been served is idle, and may be keeping the connection for later."""
        return not self._has_served or bool(self._h11.trailing_data[0])

    async def _answer(self, request: h11.Request) -> None:
        scope = asgi.scope_of(
            "1.1", request.method.decode(), request.target.decode("latin-1"), request.headers
        )
        trio.lowlevel.current_task().name = scope["path"][:LOGGED_PATH_BYTES]  # for the log of long steps
        await asgi.answer(self._application, {**scope, **self._scope}, self)

    # For `asgi.answer`.

    async def receive(self) -> Mapping[str, Any]:
        if self._h11.they_are_waiting_for_100_continue:
            self._write(h11.InformationalResponse(status_code=100, headers=[]))
        while True:
            try:
                event = self._h11.next_event()
            except h11.RemoteProtocolError as error:
                self._protocol_error = error
                return {"type": "http.disconnect"}
            if isinstance(event, h11.Data):
                return {"type": "http.request", "body": bytes(event.data), "more_body": True}
            if isinstance(event, h11.EndOfMessage):
                return {"type": "http.request", "body": b"", "more_body": False}
            if event is h11.PAUSED and len(self._h11.trailing_data[0]) >= SMALL_BYTES:
                await trio.sleep_forever()
            data = await self._socket.receive()
            if not data:
                return {"type": "http.disconnect"}
            self._h11.receive_data(data)

    def begin(self, status: int, headers: Headers) -> None:
        close_header = [(b"connection", b"close")] if self._is_moving or self._is_stopping else []
        # The headers are sent together with the body, as in etcd, because a probe may stop reading its socket
        # once it has the status.
        self._unsent_headers = self._h11.send(
            h11.Response(status_code=status, headers=[*headers, *close_header])
        )

    async def write(self, body: Serialized, *, is_last: bool) -> None:
        events: list[h11.Event] = []
        if isinstance(body, Chunks):
            self._write()
            await self._write_in_pieces(body)
        elif body:
            events.append(h11.Data(data=body))
        if is_last:
            events.append(h11.EndOfMessage())
        self._write(*events)
        await self._drain(STREAM_BYTES)

    async def _write_in_pieces(self, body: Chunks) -> None:
        """Send one HTTP chunk. Other tasks run after each piece, which may have to be encrypted."""
        framed: Any = self._h11.send_with_data_passthrough(h11.Data(data=cast(bytes, body)))
        pieces = [piece for part in framed for piece in pieces_of(part)]
        self._queued_bytes = sum(map(len, pieces))
        try:
            for piece in pieces:
                self._queued_bytes -= len(piece)
                self._socket.send(piece)
                self._recount_unsent()
                await trio.lowlevel.checkpoint()
                await self._drain(STREAM_BYTES)
        except BaseException:
            self._socket.close()  # nothing can follow half a chunk
            raise
        finally:
            self._queued_bytes = 0
            self._recount_unsent()

    def _write(self, *events: Any) -> None:
        """Send the unsent headers and these events in one write."""
        headers, self._unsent_headers = self._unsent_headers, b""
        if data := b"".join([headers, *[self._h11.send(event) for event in events]]):
            self._socket.send(data)
            self._recount_unsent()

    async def _drain(self, max_bytes: int) -> None:
        while self._socket.unsent_bytes > max_bytes:
            self._writable = trio.Event()
            await self._writable.wait()

    async def _refuse(self, error: h11.RemoteProtocolError) -> None:
        if self._h11.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            text = f"{error}\n".encode()
            length = b"content-length", b"%d" % len(text)
            self.begin(
                error.error_status_hint, [(b"content-type", b"text/plain"), length, (b"connection", b"close")]
            )
            await self.write(text, is_last=True)
            await self._drain(0)
