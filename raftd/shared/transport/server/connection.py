"""The server's side of a client connection: turns requests into calls, and their results into responses."""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import trio

from raftd.shared.admission.eviction import Candidate
from raftd.shared.errors import (
    CANCELLED,
    INTERNAL,
    OK,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    UNKNOWN_OUTCOME,
    Status,
    is_refusal,
)
from raftd.shared.http2 import grpc
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.events import Broken, Ponged, Received, Refused, Reset, Writable
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.frames import STREAM_MAX, ErrorCode
from raftd.shared.http2.grpc import Request
from raftd.shared.http2.server import Requested, ServerConnection
from raftd.shared.transport import options
from raftd.shared.transport.call import NOT_SENT_TEXTS, OUTCOME_TRAILER, Call, Metadata
from raftd.shared.transport.server import asgi
from raftd.shared.transport.server.active_calls import stopping
from raftd.shared.transport.server.http2_asgi import Page
from raftd.shared.transport.server.served_call import ServedCall
from raftd.shared.transport.sockets import Socket
from raftd.shared.transport.write_coalescing import Output
from raftd.shared.usage import limits
from raftd.shared.usage.audit_log import Caller
from raftd.shared.usage.client import CONNECTION, NOBODY, Client, address_of
from raftd.shared.usage.registry import Clients

if TYPE_CHECKING:
    from raftd.shared.transport.server.grpc_server import Server

_PINGS_MAX: Final = 3
_INTERVAL_S: Final = 1.0
"""The interval of the rate limits in `raftd.shared.http2.connection`."""


class ServedConnection:
    """One client's HTTP/2 connection. `peer` is the client's address, and `certificate` its certificate in
    PEM. `has_ended` is set when the connection is closed."""

    def __init__(self, server: "Server", connected: Socket, peer: str, certificate: bytes) -> None:
        self.has_ended = trio.Event()
        self._server = server
        self.peer = peer
        self.certificate = certificate
        self.client: Client = NOBODY
        """The client of its last call. A proxy's connection stays the proxy's."""
        self._clients = server.clients
        self._caller: Client = NOBODY
        self._caller_metadata: Metadata | None = None
        self._caller_epoch = 0
        """In this epoch of `Clients`, calls with that metadata are `_caller`'s."""
        self._used_at = -math.inf
        self._http2 = ServerConnection(
            server.receive_bytes, options.PENDING_CALLS, has_pages=server.application is not None
        )
        self._http2.held_bytes_max = min(self._http2.held_bytes_max, limits.INCOMPLETE_REQUESTS_BYTES)
        self._socket = connected
        self._output = Output(self._http2, connected)
        self.received_bytes = 0
        self._unary_calls = 0
        self._is_leaving = False
        self._is_paused = False
        """True while reading is paused because the client is not reading (backpressure)."""
        self._interval_began = trio.current_time()
        self._silent_rounds = 0
        """Keepalive rounds since the client last sent anything."""
        self._waiting_replies: dict[Stream, int] = {}
        """The large replies that were waiting at the last check, with their unsent bytes."""

    @property
    def is_greeted(self) -> bool:
        """True once the client has sent its HTTP/2 preface and settings."""
        return self._http2.is_greeted

    @property
    def held_bytes(self) -> int:
        """The bytes of replies that are waiting for the client's window or for the kernel."""
        return self._http2.outgoing.unsent_bytes + self._output.unsent_bytes

    @property
    def delivered_bytes(self) -> int:
        """The total that the kernel has accepted."""
        return self._output.sent_bytes - self._socket.unsent_bytes

    @property
    def sent_bytes(self) -> int:
        """The total sent to the client."""
        return self._output.sent_bytes

    @property
    def unsent_bytes(self) -> int:
        return self._output.unsent_bytes

    def arrived(self, data: bytes) -> None:
        """Process data from the client; empty if it has disconnected."""
        self._silent_rounds = 0
        self.received_bytes += len(data)
        try:
            if data:
                self._process(data)
            if not data or self._http2.is_over:
                self.close()
            elif self._http2.is_over_rate_limit:
                self._throttle()
            elif self._output.unsent_bytes > options.STREAM_BYTES:
                self._is_paused = True
                self._socket.pause()
        except Exception as error:
            self._server.log_failure(f"the connection of {self.peer}", error)
            self.close()

    def _throttle(self) -> None:
        """Throttle a client that sends too many control frames or resets, until the current interval ends."""
        now = trio.current_time()
        if now - self._interval_began >= _INTERVAL_S:
            self._interval_began = now
            self._http2.new_interval()
            return
        self._server.refused("slowed down: too many control frames", self.peer)
        self._socket.pause()
        self._server.tasks.start_soon(self._resume_later, self._interval_began + _INTERVAL_S)

    async def _resume_later(self, when: float) -> None:
        await trio.sleep_until(when)
        if not self._socket.is_closed:
            self._http2.new_interval()
            self._interval_began = when
            self._socket.read_by(self.arrived)

    def drop_stuck_replies(self) -> None:
        """Reset unary calls whose large reply has made no progress since the last check. They hold memory
        that other calls are waiting for."""
        waiting = {
            stream: stream.unsent_bytes
            for stream in self._http2.streams.values()
            if stream.unsent_bytes > options.STREAM_BYTES and stream.call is None
        }
        for stream, unsent_bytes in waiting.items():
            if self._waiting_replies.get(stream) == unsent_bytes:
                self._http2.reset(stream, ErrorCode.ENHANCE_YOUR_CALM)
                self._output.send()
        self._waiting_replies = waiting

    def discard_replies(self, status: Status) -> None:
        """Free the replies that wait for a client that has stopped reading."""
        for stream in list(self._http2.streams.values()):
            if stream.unsent_bytes and stream.call is None:
                self._http2.outgoing.drop(stream)
                # The reply may be a write's, and stock clients take any other code for a rejection.
                self._end(stream, Status(UNAVAILABLE, status.text, UNKNOWN_OUTCOME))
                self._refused("", b"", status)
        self._output.send()
        # The rest is already in frames, or belongs to streams, which clients resume after a lost connection.
        if self.held_bytes > limits.LARGE_REPLY_BYTES:
            self._refused("", b"", status)
            self.close()

    def as_candidate(self) -> Candidate:
        name = self.client.name
        if self.client is NOBODY or name.startswith(CONNECTION):
            name = self._server.owner_of(self.peer, self.certificate)
        return Candidate(self, name, bool(self._http2.streams), self._used_at)

    def evict(self) -> None:
        """See `raftd.shared.admission.eviction.Closable`."""
        text = "this client holds too much of the limit of open connections"
        self._http2.go_away(self._http2.last_stream, ErrorCode.NO_ERROR, text)
        self._output.send()
        self.close()

    def ping_if_silent(self) -> None:
        """Ping a client that has been silent since the last call, or disconnect it after too many pings."""
        if self._silent_rounds > _PINGS_MAX:
            self.close()
            return
        self._http2.answer_ping()
        if self._silent_rounds:
            self._http2.ping()
        self._output.send()
        self._silent_rounds += 1

    def close(self) -> None:
        """Close the connection and cancel its calls. Idempotent."""
        streams = list(self._http2.streams.values())
        self._http2.streams.clear()
        for stream in streams:
            self._cancel_call(stream)
        self._socket.close()
        self._server.connections.discard(self)
        self._server.traffic.closed(self)
        self.has_ended.set()

    # Input.

    def _process(self, data: bytes) -> None:
        self._output.wait()
        for event in self._http2.receive(data):
            kind = type(event)
            if isinstance(event, Requested):
                self._begin(event)
            elif isinstance(event, Received):
                self._on_messages(event.stream, event.messages, event.ended)
            elif kind is Writable:
                _notify_writable(event.stream)
            elif kind is Reset:
                self._cancel_call(event.stream)
            elif kind is Refused:
                self._refuse(event.stream, event.status)
            elif kind is Ponged and self._is_leaving:
                self._http2.take_no_more()
                self._finish_if_idle()
            elif kind is Broken:
                self._server.refused(f"not HTTP/2: {event.text}", self.peer)
        self._output.send()

    def _begin(self, event: Requested) -> None:
        stream, request, timeout = event.stream, event.request, event.timeout
        if request.http_status:
            self._begin_page(stream, request)
            return
        server = self._server
        timeout_s = None if timeout is None else grpc.parse_timeout(timeout)
        route = server.routes.get(request.path)
        certificate = self.certificate
        try:
            if route is None:
                raise Status(UNIMPLEMENTED, f"Method not found: {request.path}")
            call = ServedCall(self, route, stream, request.metadata, timeout_s)
            if server.guard is not None:
                call.identity = server.guard.admit(request.path, certificate, request.metadata)
            if self._clients is not None:
                self._identify(self._clients, call, request.metadata)
            if route.handler is None:
                raise Status(UNIMPLEMENTED, f"{request.path} is not implemented")
            if not grpc.is_compression(request.compression):
                raise Status(UNIMPLEMENTED, f"no compression {request.compression!r} here")
            if self._http2.outgoing.unsent_bytes > server.unsent_bytes_max:
                raise Status(RESOURCE_EXHAUSTED, "too many replies are queued for this client")
            method = route.method
            if server.refuses_all or (server.refuses_streams and method.is_stream):
                raise stopping()
        except Status as refused:
            if route is not None:
                route.calls.started += 1
                route.calls.ended[refused.code] += 1
                self._refused(route.method.name, b"", refused)
            self._end(stream, refused)
            return
        route.calls.started += 1
        stream.call = call
        if method.is_stream:
            call.carry(self, stream)
            if method.client_streaming:
                self._open(call)
        else:
            self._unary_calls += 1

    def _identify(self, clients: Clients, call: ServedCall, metadata: Metadata) -> None:
        """Set the call's client. Raises Status if that may open no more streams."""
        if metadata is self._caller_metadata and clients.epoch == self._caller_epoch:
            call.client = self._caller
        else:
            self._caller_metadata = metadata if clients.identify(call) else None
            self._caller, self._caller_epoch = call.client, clients.epoch
            if not self.client.is_proxy:
                self.client = call.client
        if call.route.is_long:
            call.is_long = True
            clients.check_stream(call.client)

    def _refused(self, operation: str, request: bytes, status: Status) -> None:
        """Account for a refusal that the connection decides by itself."""
        if self._clients is not None and is_refusal(status):
            identity = self._server.identity_in(self.certificate)
            client = self._clients.named(self.client.user, identity, self.peer)
            caller = Caller(client.user, "" if identity is None else identity.name, address_of(self.peer))
            self._clients.refused(client, caller, operation, request, status)

    def _begin_page(self, stream: Stream, request: Request) -> None:
        application = self._server.application
        assert application is not None, "without one it was refused"
        if self._server.refuses_all:
            self._http2.reset(stream, ErrorCode.REFUSED_STREAM)
            return
        scope = asgi.scope_of("2", request.http_method, request.path, request.headers)
        scope |= self._server.scope_of(self.peer, self.certificate)

        async def answer(call: Call) -> None:
            await asgi.answer(application, scope, Page(self._http2, self._output, stream, call))

        stream.call = call = ServedCall(self, self._server.page_route(request.path, answer), stream, (), None)
        call.is_page = True
        call.carry(self, stream)
        self._unary_calls += 1
        self._open(call)

    def _on_messages(self, stream: Stream, messages: list[bytes], ended: bool) -> None:
        call: ServedCall | None = stream.call
        if call is None:
            return  # already refused
        if call.is_page or call.method.client_streaming:
            call.client.received_bytes += sum(map(len, messages))
            call.arrived(messages, ended)
            if call.has_no_task and call.route.start is not None and (messages or ended):
                if call.withdraw is None and len(messages) == 1 and not ended:
                    call.start(call.route.start, messages[0])
                    return
                if call.withdraw is not None:
                    call.withdraw()
                call.run_handler()
            return
        stream.untaken_bytes = 0
        if call.request is None and len(messages) == 1:
            call.request = messages[0]
        elif messages or (ended and call.request is None):
            self._refuse(stream, Status(INTERNAL, "this method takes one message"))
            return
        if ended and call.request is not None and not call.has_begun:
            self._open(call)
            if call.route.start is not None:
                call.schedule(call.request)

    def _open(self, call: ServedCall) -> None:
        """Start serving a call, on the fast path if its method has a `Start`."""
        call.has_begun = True
        call.log_failure = self._server.log_failure
        call.start_clock()
        self._server.calls.in_flight.add(call)
        if call.client.registry is not None:
            call.client.registry.began(call)
            self._used_at = call.began_at
        if call.route.start is None:
            self.start_task(call)
        else:
            call.has_no_task = True

    def start_task(self, call: ServedCall) -> None:
        self._server.tasks.start_soon(self._handle, call, name=call.route.method.path)

    async def _handle(self, call: ServedCall) -> None:
        handler = call.route.handler
        assert handler is not None, "a call without one was refused"
        try:
            await call.answer(handler, call.request)
        finally:
            self.conclude(call)

    # Output.

    def conclude(self, call: ServedCall) -> None:
        """Finish a call, and send its result if the client is still there."""
        stream, clients = call.stream, call.client.registry
        if clients is not None and not call.settle(clients, stream.id in self._http2.streams):
            return
        self._server.calls.in_flight.discard(call)
        call.route.calls.ended[OK if call.status is None else call.status.code] += 1
        call.run_at_end()
        is_stream = call.route.method.is_stream
        if not is_stream:
            self._unary_calls -= 1
        if call.is_page:
            self._http2.reset(stream, ErrorCode.CANCEL)  # no effect if it ended normally
            self._output.send_soon(alone=not self._unary_calls)
        elif stream.id in self._http2.streams:
            if call.status is not None:
                self._end(stream, call.status)
            elif call.reply is None:
                self._end(stream, Status(OK, ""))
            else:
                self._http2.reply(stream, call.reply)
            self._output.send_soon(alone=not self._unary_calls)
        if call.is_carried:
            call.over()
        else:
            # Break the cycle between call and stream, or a large reply would stay until a full garbage
            # collection.
            stream.call = call.reply = None
        if self._is_leaving:
            self._finish_if_idle()

    def _end(self, stream: Stream, status: Status) -> None:
        outcome = status.outcome
        if outcome is None and status.text.startswith(NOT_SENT_TEXTS):
            # This is another call's failure being passed on. Our client would mistake it for its own, and
            # conclude that nothing was done.
            outcome = UNKNOWN_OUTCOME
        trailers = {} if outcome is None else {OUTCOME_TRAILER: outcome}
        block = grpc.trailers if stream.is_answered else grpc.refusal
        text = status.text.encode()[: options.STATUS_TEXT_BYTES].decode("utf-8", "ignore")
        self._http2.end(stream, block(status.code, text, trailers))

    # For `StreamMessages`.

    def send_messages(self, stream: Stream, messages: Sequence[Serialized]) -> None:
        if stream.id in self._http2.streams:
            call: ServedCall = stream.call
            size_bytes = 0
            for message in messages:
                size_bytes += len(message)
            call.client.sent_bytes += size_bytes
            if self._clients is not None and size_bytes + stream.unsent_bytes > limits.LARGE_REPLY_BYTES:
                self._clients.replies.sent(self, size_bytes)
            self._http2.start(stream)
            self._http2.send_all(stream, messages)
            # Fast-path replies tend to come in bursts, and so do events for many streams.
            self._output.send_soon(alone=len(self._http2.streams) <= 1 and not call.has_no_task)

    def taken(self, stream: Stream, size: int) -> None:
        self._http2.taken(stream, size)
        self._output.send_soon(alone=not self._unary_calls)

    def on_writable(self) -> None:
        """Called when the socket accepts more data."""
        self._output.resume()
        if self._is_paused and not self._socket.is_closed and not self._output.unsent_bytes:
            self._is_paused = False
            self._socket.read_by(self.arrived)
        for stream in self._http2.streams.values():
            _notify_writable(stream)

    # Shutdown.

    def send_goaway(self) -> None:
        """Send GOAWAY. Calls that the client sends before it sees this are still served."""
        self._is_leaving = True
        if not self._http2.is_greeted:
            self.close()
            return
        self._http2.go_away(STREAM_MAX)
        self._http2.ping()
        self._output.send()

    def ask_to_reconnect(self) -> None:
        """Move the client to a new connection. Streams end now, with a status that clients retry. Unary calls
        may finish until this is called again."""
        ends_all = self._is_leaving
        if not ends_all:
            self.send_goaway()
        for stream in list(self._http2.streams.values()):
            call: ServedCall | None = stream.call
            if call is not None and call.has_begun and (ends_all or call.method.is_stream):
                call.end(Status(UNAVAILABLE, "the client's certificate is about to expire: reconnect"))

    def _finish_if_idle(self) -> None:
        if not self._http2.streams:
            self._output.end()  # the last replies may wait for the end of this turn

    def _refuse(self, stream: Stream, status: Status) -> None:
        call: ServedCall | None = stream.call
        if call is not None and call.has_begun:
            call.end(status)
        else:
            self._end(stream, status)
            if call is not None:
                self._drop(call, status.code)

    def _cancel_call(self, stream: Stream) -> None:
        """Cancel the call of a stream that the client has reset or lost."""
        call: ServedCall | None = stream.call
        if call is None:
            return
        if call.has_begun:
            if call.is_carried:
                call.over()
            call.end(Status(CANCELLED, "the client has left"))
        else:
            self._drop(call, CANCELLED)

    def _drop(self, call: ServedCall, code: int) -> None:
        """Count a call that ends before it has started."""
        call.route.calls.ended[code] += 1
        if not call.route.method.is_stream:
            self._unary_calls -= 1


def _notify_writable(stream: Stream) -> None:
    if stream.call is not None and stream.call.is_carried:
        stream.call.on_writable()
