"""The server's side of a client connection: turns requests into calls, and their results into responses."""

import re
from collections.abc import Callable, Sequence
from time import perf_counter
from typing import Final

import trio

from raftd.serving.transport import asgi
from raftd.serving.transport.call_counters import MethodCalls, Route
from raftd.serving.transport.http2_asgi import Http2Responder, page_method
from raftd.serving.transport.port import Port
from raftd.serving.transport.service import in_task
from raftd.shared import budgets
from raftd.shared.errors import CANCELLED, INTERNAL, OK, UNAVAILABLE, UNIMPLEMENTED, Status
from raftd.shared.http2 import grpc
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.events import Broken, Ponged, Received, Refused, Reset, Writable
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.frames import STREAM_MAX, ErrorCode
from raftd.shared.http2.grpc import Request
from raftd.shared.http2.server import Requested, ServerConnection
from raftd.shared.limits import CHECK_S, INTERVAL_S
from raftd.shared.metadata import PROXY_METADATA, USER_AGENT
from raftd.shared.outcomes import Outcome
from raftd.shared.reasons import Reason
from raftd.shared.tasks.awake_clock import awake_time
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import Contained
from raftd.shared.tasks.steps import NOTED_S, long_steps
from raftd.shared.transport import options
from raftd.shared.transport.call import Call, Metadata, client_left, trailers_of
from raftd.shared.transport.sockets import Socket
from raftd.shared.transport.write_coalescing import Output

STATUS_TEXT_BYTES: Final = 4096
"""A status text is truncated to this size, because some clients accept only 8 KiB of headers."""
SILENT_WITH_CALLS_S: Final = 2 * 3600.0
"""How long a client with open streams may leave a ping unanswered, as in etcd. TCP's keepalives detect a dead
machine much sooner, unless it is behind a load balancer."""
_GRACEFUL_AGENTS: Final = re.compile(rf"\bgrpc-(c|go)/|^{USER_AGENT}$")
"""The user agents that `tests/unit/proxyd/test_moved_clients.py` shows to fail no call after a GOAWAY.
grpclib and tonic do fail one."""


class ServedCall(Call):
    """A call on an HTTP/2 stream."""

    has_begun = False
    """True once the call has been passed to the admission."""
    is_page = False
    """True if the request is not gRPC."""

    def __init__(
        self, connection: ServedConnection, route: Route, stream: Stream, metadata: Metadata
    ) -> None:
        super().__init__(route.method, route.start, metadata, connection.peer)
        self.certificate = connection.certificate
        self.connection = connection
        self.route = route
        self.stream = stream

    def _conclude(self) -> None:
        self.connection.conclude(self)

    def _nursery(self) -> trio.Nursery:
        return self.connection.port.tasks


class ServedConnection:
    """One client's HTTP/2 connection; see `raftd.serving.transport.admission.Connection`. `certificate` is
    the client's, in PEM. `has_ended` is set when the connection is closed."""

    def __init__(
        self,
        port: Port,
        socket: Socket,
        peer: str,
        certificate: bytes,
        on_close: Callable[[ServedConnection], None],
    ) -> None:
        self.has_ended = trio.Event()
        self.port = port
        self._on_close = on_close
        self.peer = peer
        self.certificate = certificate
        self.identity = port.identity_in(certificate)
        self._account = port.admission.open(self)
        self._http2 = ServerConnection(
            port.receive_bytes,
            port.streams_max_for(self.identity),
            has_pages=port.application is not None,
        )
        self._http2.held_bytes_max = min(self._http2.held_bytes_max, budgets.BUFFER_BYTES)
        self._socket = socket
        self._output = Output(self._http2, socket, self._account.count_unsent)
        self.received_bytes = 0
        self._open_unary_calls = 0
        self._last_request: Request | None = None
        self._routes = port.routes
        self._is_leaving = False
        """True after `send_goaway`: the connection closes when its calls have ended."""
        self._is_moving = False
        """True after `ask_to_move`."""
        self._is_paused = False
        """True while reading is paused because the client is not reading (backpressure)."""
        self._interval_began = self._pinged_at = current_time()
        self._alive_at = awake_time()
        self._checked_bytes = 0
        """`received_bytes` at the last call of `ping_if_silent`."""
        self._is_pinged = False
        """True if the client has been silent since the last ping."""

    @property
    def is_handshake_done(self) -> bool:
        """True once the client has sent its HTTP/2 preface and settings."""
        return self._http2.is_handshake_done

    @property
    def has_calls(self) -> bool:
        return bool(self._http2.streams)

    @property
    def sent_bytes(self) -> int:
        """The total sent to the client."""
        return self._output.sent_bytes

    @property
    def read_bytes(self) -> int:
        return self._socket.read_bytes

    @property
    def unsent_bytes(self) -> int:
        return self._output.unsent_bytes

    def on_data(self, data: bytes) -> None:
        """Process data from the client; empty if it has disconnected."""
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
            self.port.log_failure(f"the connection of {self.peer}", error)
            self.close()

    def _throttle(self) -> None:
        """Throttle a client that sends too many control frames or resets, until the current interval ends."""
        now = current_time()
        if now - self._interval_began >= INTERVAL_S:
            self._interval_began = now
            self._http2.new_interval()
            return
        self.port.on_refused("slowed down: too many control frames", self.peer)
        self._socket.pause()
        self.port.tasks.start_soon(self._resume_later, self._interval_began + INTERVAL_S)

    async def _resume_later(self, when: float) -> None:
        with Contained("connection", self.close, peer=self.peer):
            await trio.sleep_until(when)
            if not self._socket.is_closed:
                self._http2.new_interval()
                self._interval_began = when
                self._socket.read_by(self.on_data)

    def drop_stalled(self, stall_s: float, status: Status) -> bool:
        """End the responses that have made no progress for `stall_s`. Return True if there were any."""
        now = awake_time()
        outgoing = self._http2.outgoing
        # While a slow link drains, the client cannot be expected to open its windows.
        is_link_idle = now - self._socket.progress_at() >= stall_s
        if is_link_idle and self._output.unsent_bytes:
            self.close()  # frames cannot be taken back
            return True
        outgoing.waiting_since = min(outgoing.waiting_since, now)
        stalled_streams = []
        for stream in self._http2.streams.values():
            if stream.unsent_bytes:
                stream.waiting_since = min(stream.waiting_since, now)
                # A stream whose own window is open waits for the connection's.
                waiting_since = outgoing.waiting_since if stream.window > 0 else stream.waiting_since
                if is_link_idle and now - waiting_since >= stall_s:
                    stalled_streams.append(stream)
        for stream in stalled_streams:
            outgoing.drop(stream)
            if stream.call is None or not stream.call.is_page:
                # The reply may be a write's, and stock clients take any other code for a rejection.
                self._end_stream(stream, Status(UNAVAILABLE, status.text, Outcome.UNKNOWN))
            self._http2.reset(stream, ErrorCode.CANCEL)  # no effect if the stream has ended
            self._cancel_call(stream)
        self._output.send()
        return bool(stalled_streams)

    def evict(self) -> None:
        self._http2.leave(text="this client exceeds its share of the limit on open connections")
        self.close()

    def ping_if_silent(self) -> None:
        """Ping a client that has been silent since the last call, or disconnect it if it has stalled.

        An unanswered ping alone disconnects no idle client, because many clients read only during a call.
        """
        now = awake_time()
        is_silent = self.received_bytes == self._checked_bytes
        self._checked_bytes = self.received_bytes
        # The ping may wait behind a backlog of output.
        self._alive_at = max(self._alive_at, self._socket.progress_at()) if is_silent else now
        silent_s = now - self._alive_at
        has_stalled = silent_s >= budgets.STALL_S and self._is_waiting_for_client()
        seems_dead = silent_s >= SILENT_WITH_CALLS_S and self.has_calls
        if has_stalled or seems_dead:
            self.close()
            return
        if self._is_moving and not (self.has_calls or self._is_leaving):
            self.send_goaway()  # not every client closes the connection that it has left
        self._http2.answer_ping()
        if is_silent and not self._is_pinged:
            self._http2.ping()
        self._is_pinged = is_silent
        self._output.send()

    def _is_waiting_for_client(self) -> bool:
        """True if the client owes the rest of a request, or has been asked to leave."""
        calls: list[ServedCall | None] = [stream.call for stream in self._http2.streams.values()]
        is_incomplete = any(call is not None and not call.has_begun for call in calls)
        return is_incomplete or self._http2.is_receiving or self._is_leaving

    def close(self) -> None:
        """Close the connection and cancel its calls. Idempotent."""
        streams = list(self._http2.streams.values())
        self._http2.streams.clear()
        for stream in streams:
            self._cancel_call(stream)
        self._output.close()
        self._account.close()
        self._on_close(self)
        self.port.traffic.on_closed(self)
        self.has_ended.set()

    # Input.

    def _process(self, data: bytes) -> None:
        self._output.wait()
        for event in self._http2.receive(data):
            kind = type(event)
            if isinstance(event, Requested):
                self._on_request(event)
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
                self._end_output_if_idle()
            elif kind is Broken:
                self.port.on_refused(f"not HTTP/2: {event.text}", self.peer)
        # The client's own ping may be queued behind its long message, perhaps in a middlebox. Pinging the
        # client shows it that this server is alive.
        if self._http2.is_receiving and (now := current_time()) - self._pinged_at >= CHECK_S:
            self._pinged_at = now
            self._http2.ping()
        self._output.send()

    def _on_request(self, event: Requested) -> None:
        stream, request, port = event.stream, event.request, self.port
        if self._last_request is None and PROXY_METADATA in dict(request.metadata):
            self._routes = port.routes_of_proxies
        self._last_request = request
        if request.http_status:
            self._on_page_request(stream, request)
            return
        route = self._routes.get(request.path)
        if route is None:
            text = port.not_found_text(request.path)
            details = {"method": request.path}
            self._end_stream(
                stream, Status(UNIMPLEMENTED, text, reason=Reason.METHOD_NOT_FOUND, details=details)
            )
            return
        route.calls.started += 1
        if request.api_version and route.calls is not port.uncounted:
            port.traffic.count_version(route.method, request.api_version)
        call = ServedCall(self, route, stream, request.metadata)
        try:
            if port.guard is not None:
                call.identity = port.guard.admit(request.path, self.certificate, request.metadata)
            if not grpc.is_compression(request.compression):
                raise Status(UNIMPLEMENTED, f"unsupported compression {request.compression!r}")
            if port.refuses_all or (port.refuses_streams and route.method.is_open_ended):
                raise port.calls.refusal()
        except Status as refused:
            route.calls.ended[refused.code] += 1
            self._account.on_refused(call, refused)
            self._end_stream(stream, refused)
            return
        if event.timeout is not None and (timeout_s := grpc.parse_timeout(event.timeout)) is not None:
            call.deadline = current_time() + timeout_s
        stream.call = call
        if not route.method.is_stream:
            self._open_unary_calls += 1
            return
        call.carry(self, stream)
        if route.method.client_streaming:
            self._begin_call(call)

    def _on_page_request(self, stream: Stream, request: Request) -> None:
        application = self.port.application
        assert application is not None, "without one it was refused"
        if self.port.refuses_all:
            self._http2.reset(stream, ErrorCode.REFUSED_STREAM)
            return
        scope = asgi.scope_of("2", request.http_method, request.path, request.headers)
        scope |= {**self.port.scope_of(self.peer, self.certificate), "account": self._account}

        async def answer(_: None, call: Call) -> None:
            responder = Http2Responder(self._http2, self._output, stream, call, request.headers)
            await asgi.answer(application, scope, responder)

        route = Route(page_method(request.path), in_task(answer), MethodCalls())
        stream.call = call = ServedCall(self, route, stream, ())
        call.is_page = True
        call.carry(self, stream)
        self._open_unary_calls += 1
        self._begin_call(call)

    def _on_messages(self, stream: Stream, messages: list[bytes], ended: bool) -> None:
        call: ServedCall | None = stream.call
        if call is None:
            return  # already refused
        call.route.calls.received += len(messages)
        if call.is_page or call.method.client_streaming:
            self._account.count_messages(call, sum(map(len, messages)), 0)
            call.on_messages(messages, ended)
            return
        stream.untaken_bytes = 0
        if call.request is None and len(messages) == 1:
            call.request = messages[0]
        elif messages or (ended and call.request is None):
            self._refuse(stream, Status(INTERNAL, "this method accepts only one message"))
            return
        if ended and call.request is not None and not call.has_begun:
            self._begin_call(call)

    def _begin_call(self, call: ServedCall) -> None:
        call.has_begun = True
        call.log_failure = self.port.log_failure
        self.port.calls.in_flight.add(call)
        began = perf_counter()
        if call.is_page:
            call.execute()  # the application has the account, for the calls that it makes
        else:
            self._account.admit(call)
        if (took_s := perf_counter() - began) > NOTED_S:
            long_steps.note(call.method.path, took_s)

    # Output.

    def conclude(self, call: ServedCall) -> None:
        """Send a finished call's result, if the client is still there."""
        if not self._account.release(call):
            return
        stream = call.stream
        self.port.calls.in_flight.discard(call)
        call.route.calls.ended[OK if call.status is None else call.status.code] += 1
        call.run_at_end()
        if not call.method.is_stream:
            self._open_unary_calls -= 1
        if call.is_page:
            self._http2.reset(stream, ErrorCode.CANCEL)  # no effect if it ended normally
            self._output.send_soon(alone=not self._open_unary_calls)
        elif stream.id in self._http2.streams:
            if call.status is not None:
                self._end_stream(stream, call.status)
            elif call.reply is None:
                self._end_stream(stream, Status(OK, ""))
            else:
                call.route.calls.sent += 1
                self._http2.reply(stream, call.reply)
            self._output.send_soon(alone=not self._open_unary_calls)
        if call.is_carried:
            call.on_closed()
        else:
            # Break the cycle between call and stream, or a large reply would stay until a full garbage
            # collection.
            stream.call = call.reply = None
        if self._is_leaving:
            self._end_output_if_idle()

    def _end_stream(self, stream: Stream, status: Status) -> None:
        header_block = grpc.trailers if stream.is_answered else grpc.refusal
        text = status.text.encode()[:STATUS_TEXT_BYTES].decode("utf-8", "ignore")
        self._http2.end(stream, header_block(status.code, text, trailers_of(status)))

    # For `StreamMessages`.

    def send_messages(self, stream: Stream, messages: Sequence[Serialized]) -> None:
        if stream.id in self._http2.streams:
            stream.call.route.calls.sent += len(messages)
            self._account.count_messages(stream.call, 0, sum([len(message) for message in messages]))
            self._http2.start(stream)
            self._http2.send_all(stream, messages)
            # Events for many streams tend to come in bursts.
            self._output.send_soon(alone=len(self._http2.streams) <= options.FEW_STREAMS)

    def on_taken(self, stream: Stream, size: int) -> None:
        self._http2.taken(stream, size)
        self._output.send_soon(alone=not self._open_unary_calls)

    def on_writable(self) -> None:
        """Called when the socket accepts more data."""
        self._output.resume()
        if self._is_paused and not self._socket.is_closed and not self._output.unsent_bytes:
            self._is_paused = False
            self._socket.read_by(self.on_data)
        for stream in list(self._http2.streams.values()):  # a call without a task may end at once
            _notify_writable(stream)

    # Shutdown.

    def send_goaway(self) -> None:
        """Send GOAWAY. Calls that the client sends before it sees this are still served."""
        self._is_leaving = True
        if not self._http2.is_handshake_done:
            self.close()
            return
        self._http2.go_away(STREAM_MAX)
        self._http2.ping()
        self._output.send()

    @property
    def can_move(self) -> bool:
        """True if the client is known to follow `ask_to_move` without failing a call."""
        request = self._last_request
        if request is None or request.http_status or self._is_leaving:
            return False
        return _GRACEFUL_AGENTS.search(str(dict(request.metadata).get("user-agent", ""))) is not None

    def ask_to_move(self) -> None:
        """Ask the client to make its next calls on a new connection. Calls on this connection may take as
        long as they need."""
        self._is_moving = True
        self._http2.go_away(STREAM_MAX)
        self._output.send()

    def ask_to_reconnect(self) -> None:
        """Move the client to a new connection. Streams end now, with a status that clients retry. Unary calls
        may finish until this is called again."""
        ends_all = self._is_leaving
        if not ends_all:
            self.send_goaway()
        for stream in list(self._http2.streams.values()):
            call: ServedCall | None = stream.call
            if call is not None and call.has_begun and (ends_all or call.method.is_open_ended):
                call.end(Status(UNAVAILABLE, "the client's certificate is about to expire: reconnect"))

    def _end_output_if_idle(self) -> None:
        if not self._http2.streams:
            self._output.end()  # the last replies may wait for the end of this turn

    def _refuse(self, stream: Stream, status: Status) -> None:
        call: ServedCall | None = stream.call
        if call is not None and call.has_begun:
            call.end(status)
        else:
            self._end_stream(stream, status)
            if call is not None:
                self._count_unstarted(call, status.code)

    def _cancel_call(self, stream: Stream) -> None:
        """Cancel the call of a stream that the client has reset or lost."""
        call: ServedCall | None = stream.call
        if call is None:
            return
        if call.has_begun:
            if call.is_carried:
                call.on_closed()
            call.end(client_left())
        else:
            self._count_unstarted(call, CANCELLED)

    def _count_unstarted(self, call: ServedCall, code: int) -> None:
        """Count a call that ends before it has started."""
        call.route.calls.ended[code] += 1
        if not call.route.method.is_stream:
            self._open_unary_calls -= 1


def _notify_writable(stream: Stream) -> None:
    if stream.call is not None and stream.call.is_carried:
        stream.call.on_writable()
