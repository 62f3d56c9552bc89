"""A gRPC server on Trio's own sockets, which also serves HTTP/1.1 on the same ports.

A task accepts each connection and detects its protocol. After that, `raftd.shared.tasks.polling` calls
the connection whenever it is readable. `raftd.shared.transport.call` is the handler's view of a call.
"""

import itertools
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import trio

from raftd.serving.transport.admission import Admission
from raftd.serving.transport.asgi import Application
from raftd.serving.transport.balancer import Balancer
from raftd.serving.transport.call_counters import Traffic
from raftd.serving.transport.connection import ServedConnection
from raftd.serving.transport.descriptors import Priority
from raftd.serving.transport.http1 import Http1Connection, answer_in_text, is_http1, may_become_http1
from raftd.serving.transport.listener import Listener, listen, serve_connections
from raftd.serving.transport.local_calls import log_unexpected
from raftd.serving.transport.port import Port
from raftd.serving.transport.proxy_protocol import PREFIX_BYTES, begins_header, read_header
from raftd.serving.transport.service import Service
from raftd.shared import budgets
from raftd.shared.budgets import STALL_S
from raftd.shared.errors import Status
from raftd.shared.http2.frames import PREFACE
from raftd.shared.limits import POLL_S, SHUTDOWN_STEP_S, SLOW_INTERVAL_S
from raftd.shared.reason_codec import encode_reason
from raftd.shared.tasks.awake_clock import Timeout
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import Contained, start_supervised
from raftd.shared.tls.contexts import server_context
from raftd.shared.tls.handshake_errors import explained
from raftd.shared.tls.limits import CERTIFICATES_POLL_S
from raftd.shared.transport import options
from raftd.shared.transport.call import LogFailure
from raftd.shared.transport.raw_sockets import detach_socket, handshake, linger
from raftd.shared.transport.sockets import Socket
from raftd.shared.transport.tls import TlsSession

if TYPE_CHECKING:  # it imports the certificate library, which a plaintext client does not need
    from raftd.serving.tls.access_control import Guard

TLS_RECORD: Final = b"\x16\x03"
"""The first bytes of a client that speaks TLS."""
PING_INTERVAL_S: Final = STALL_S / 6
"""How often silent clients are pinged, and checked for a stall."""
HANDOVER_S: Final = 0.5
HANDOVER_ACCEPTS_MAX: Final = 128
"""When a port behind a balancer closes, it waits this long for connections that are being opened, and accepts
up to this many more. The balancer has already sent them here, so refusing them would give their clients an
error."""
_UNEXPECTED_HEADER: Final = "it sends a PROXY header, but is not in a proxy's --proxy-protocol-networks"


async def _listen_on_all(
    addresses: Sequence[str], priority: Priority, admission: Admission, listeners: list[Listener]
) -> list[int]:
    """Return the port of each address. Add to `listeners`, which the caller must close even if it fails."""
    ports = [0] * len(addresses)
    # 0.0.0.0 goes last: it takes IPv6 only if no other address of the same port does.
    for index in sorted(range(len(addresses)), key=lambda index: addresses[index].startswith("0.0.0.0:")):
        new_listeners = await listen(addresses[index], priority, admission.evict_connections)
        listeners += new_listeners
        ports[index] = new_listeners[0].port
    return ports


async def serve(
    addresses: Sequence[str],
    services: Sequence[Service],
    *,
    application: Application | None = None,
    guard: Guard | None = None,
    grace_s: float = 1.0,
    log_failure: LogFailure = log_unexpected,
    admission: Admission | None = None,
    receive_bytes: int = options.RECEIVE_BYTES,
    streams_max: int = 0,
    serves_http2: bool = True,
    why_closed: Callable[[], Status] | None = None,
    traffic: Traffic | None = None,
    priority: Priority = Priority.CLIENTS,
    balancer: Balancer | None = None,
    task_status: trio.TaskStatus[list[int]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled, then drain: streams end with UNAVAILABLE, and unary calls and finite streams
    get `grace_s` to finish.

    `addresses` are "host:port" or "[ipv6]:port", with port 0 for any; `task_status` receives the ports. A
    handler that raises `Status` ends its call with it. Any other exception is sent as INTERNAL and passed to
    `log_failure`, which logs it by default. `application` serves plain HTTP on the same ports. `guard`
    provides TLS, if it has certificates, and access control; without one, all calls are served. `admission`
    decides when each call runs, by default at once. `traffic` counts calls and bytes.
    Messages are limited to `receive_bytes`, connections by `priority`, and the calls of each by
    `streams_max`, unless that is 0. Without `serves_http2`, HTTP/2 connections are closed before they are
    established. `why_closed` returns the status for those connections, and for the calls that the drain ends.
    `balancer` is the one in front of these ports, if any. Raises `AddressInUse` or `CannotListen`.
    """
    admission = admission or Admission()
    listeners: list[Listener] = []
    try:
        ports = await _listen_on_all(addresses, priority, admission, listeners)
        port = Port(
            services=services,
            application=application,
            guard=guard,
            log_failure=log_failure,
            receive_bytes=receive_bytes,
            traffic=traffic or Traffic(),
            admission=admission,
            streams_max=streams_max,
        )
        port.calls.why_closed = why_closed or port.calls.why_closed
        await GrpcServer(port, serves_http2, balancer).run(
            listeners, grace_s, lambda: task_status.started(ports)
        )
    finally:
        for listener in listeners:
            listener.close()


def _peer_at(host: str, port: int) -> str:
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"


class GrpcServer:
    """Accepts the connections of a port, watches over them, and drains them."""

    def __init__(self, port: Port, serves_http2: bool = True, balancer: Balancer | None = None) -> None:
        self._balancer = balancer or Balancer()
        self._port = port
        self._serves_http2 = serves_http2
        self._unix_client_numbers = itertools.count(1)
        self.connections: set[ServedConnection] = set()
        self._http1_connections: dict[Http1Connection, bytes] = {}
        """The HTTP/1.1 connections, each with its client's certificate."""
        self._opening_timeouts: set[Timeout] = set()
        """One timeout for each connection that has not sent anything yet. Browsers open such connections in
        advance."""

    async def run(
        self, listeners: Sequence[Listener], grace_s: float, on_started: Callable[[], None]
    ) -> None:
        """Accept connections until cancelled, and then `stop`."""
        port = self._port
        last_accepts = HANDOVER_ACCEPTS_MAX if self._balancer.networks else 0
        async with trio.open_nursery() as port.tasks:
            try:
                async with trio.open_nursery() as accepting:
                    for listener in listeners:
                        accepting.start_soon(
                            serve_connections, listener, self.welcome, port.tasks, last_accepts
                        )
                    start_supervised(
                        accepting, self.ping_silent_clients, self.close_before_expiry, port.calls.expel
                    )
                    on_started()
            finally:
                with trio.CancelScope(shield=True):
                    await self.stop(grace_s)

    async def welcome(self, accepted: trio.SocketStream) -> None:
        """Serve a new connection."""
        try:
            is_unix = accepted.socket.family == socket.AF_UNIX
            # A Unix socket's client has no address, so its connection is numbered.
            host, port = (
                ("localhost", next(self._unix_client_numbers))
                if is_unix
                else accepted.socket.getpeername()[:2]
            )
            raw_socket = detach_socket(accepted, budgets.STALL_S)
        except OSError:
            return  # reset before it was served
        if not is_unix and self._port.guard is not None and not self._port.guard.admits_address(host):
            raw_socket.close()
            return
        peer = f"unix:{host}:{port}" if is_unix else _peer_at(host, port)
        is_balanced = not is_unix and self._balancer.is_at(host)
        # Shielded, so that requests in flight are still answered when the server stops.
        with trio.CancelScope(shield=True), Timeout(SLOW_INTERVAL_S) as opening_timeout:
            self._opening_timeouts.add(opening_timeout)
            is_served = False
            try:
                if is_balanced:
                    peer = await self._balanced_peer(raw_socket, peer)
                certificate, tls = b"", None
                if self._port.guard is not None and self._port.guard.certificates is not None:
                    credentials = self._port.guard.certificates.material.credentials
                    tls = TlsSession(server_context(credentials, self._serves_http2))
                    await self._accept_tls(raw_socket, tls, peer)
                    certificate = self._port.guard.verified(tls.peer_certificate(), credentials)
                    if reason := await self._port.guard.peer_rejection_reason(certificate, host):
                        self._port.on_handshake_failed(f"certificate: {reason}", peer)
                        return
                await self._serve_protocol(raw_socket, tls, peer, certificate, opening_timeout, is_balanced)
                is_served = True
            except ssl.SSLError as error:
                self._port.on_handshake_failed(explained(error), peer)
                await linger(raw_socket)  # the client needs the alert to tell its user why
            except OSError:
                pass  # the client has disconnected
            finally:
                self._opening_timeouts.discard(opening_timeout)
                if not is_served:
                    raw_socket.close()

    async def _balanced_peer(self, raw_socket: socket.socket, balancer: str) -> str:
        """Return the peer that a balancer's connection stands for. Raises OSError, also for a refusal."""
        try:
            client = await read_header(raw_socket)
        except ValueError as error:
            self._port.on_refused(str(error), balancer)
            raise ConnectionResetError from None
        if client is None:
            return balancer
        if self._port.guard is not None and not self._port.guard.admits_address(client[0], is_balanced=True):
            raise ConnectionResetError
        return _peer_at(client[0], client[1])

    async def _accept_tls(self, raw_socket: socket.socket, tls: TlsSession, peer: str) -> None:
        """Do the handshake. Raises OSError."""
        await trio.lowlevel.wait_readable(raw_socket)
        first_bytes = raw_socket.recv(PREFIX_BYTES, socket.MSG_PEEK)
        if not first_bytes:
            raise ConnectionResetError
        if begins_header(first_bytes):
            self._port.on_refused(_UNEXPECTED_HEADER, peer)
            raise ConnectionResetError
        if first_bytes[:1] != TLS_RECORD[:1]:
            raw_socket.send(answer_in_text("this port speaks TLS: use https://"))
            self._port.on_handshake_failed("the other side does not speak TLS", peer)
            raise ConnectionResetError
        await handshake(raw_socket, tls)

    async def _serve_protocol(
        self,
        raw_socket: socket.socket,
        tls: TlsSession | None,
        peer: str,
        certificate: bytes,
        opening_timeout: Timeout,
        is_balanced: bool,
    ) -> None:
        """Detect the protocol from the client's first bytes, and serve it."""
        connection: ServedConnection | Http1Connection | None = None
        client_socket = Socket(
            raw_socket, lambda: None if connection is None else connection.on_writable(), tls
        )
        try:
            data = await client_socket.receive()
            while may_become_http1(data) and (more := await client_socket.receive()):
                data += more
            if (
                opening_timeout.scope.cancel_called
            ):  # as the bytes arrived; `stop` would not know this connection
                raise ConnectionResetError
            self._opening_timeouts.discard(opening_timeout)
            if begins_header(data):
                self._port.on_refused(_UNEXPECTED_HEADER, peer)
                raise ConnectionResetError
            if data[:1] == PREFACE[:1] and not is_http1(data):
                self._check_http2(client_socket, peer, certificate)
                connection = http2_connection = ServedConnection(
                    self._port, client_socket, peer, certificate, self._forget
                )
                await self._start_http2(http2_connection, client_socket, data, is_balanced)
                return  # the poller serves the connection from here on
            if is_http1(data) and self._port.application is not None:
                opening_timeout.stop()
                scope = self._port.scope_of(peer, certificate)
                identity = self._port.identity_in(certificate)
                connection = http1_connection = Http1Connection(
                    client_socket, self._port.application, scope, self._port.admission, peer, identity
                )
                await self._serve_http1(http1_connection, certificate, data, is_balanced)
            elif data.startswith(TLS_RECORD):
                client_socket.send(answer_in_text("this port is plaintext: use http://"))
                self._port.on_refused("speaks TLS, and this port is plaintext", peer)
            elif data:
                client_socket.send(answer_in_text("this port speaks gRPC, which is HTTP/2"))
                self._port.on_refused("speaks neither HTTP/2 nor HTTP/1.1", peer)
        except BaseException:
            client_socket.close()
            if connection is not None:
                connection.close()
            raise
        client_socket.close()

    def _check_http2(self, client_socket: Socket, peer: str, certificate: bytes) -> None:
        """Turn the client away with an OSError if this port serves no HTTP/2. Log a faulty certificate."""
        if not self._serves_http2:
            refusal = self._port.calls.refusal()
            client_socket.send(answer_in_text(refusal.text, encode_reason(refusal)))
            raise ConnectionResetError
        if reason := self._port.why_not(certificate):
            self._port.on_handshake_failed(reason, peer)  # the client's calls fail with the same reason

    async def _start_http2(
        self, http2_connection: ServedConnection, client_socket: Socket, data: bytes, is_balanced: bool
    ) -> None:
        """Read the client's HTTP/2 preface, which begins with `data`, and pass the connection to the
        poller."""
        self.connections.add(http2_connection)
        if is_balanced:
            self._balancer.on_opened(http2_connection)
        self._port.traffic.on_opened(http2_connection)
        while not http2_connection.is_handshake_done and not client_socket.is_closed:
            http2_connection.on_data(data)
            data = b"" if http2_connection.is_handshake_done else await client_socket.receive()
        if not client_socket.is_closed:
            client_socket.read_by(http2_connection.on_data)

    async def _serve_http1(
        self, connection: Http1Connection, certificate: bytes, data: bytes, is_balanced: bool
    ) -> None:
        """Serve the requests, of which the first begins with `data`, until the connection ends."""
        self._http1_connections[connection] = certificate
        if is_balanced:
            self._balancer.on_opened(connection)
        try:
            await connection.run(data)
        finally:
            del self._http1_connections[connection]
            self._balancer.on_closed(connection)

    def _forget(self, connection: ServedConnection) -> None:
        self.connections.discard(connection)
        self._balancer.on_closed(connection)

    async def ping_silent_clients(self) -> None:
        """Until cancelled: ping silent clients, and dismiss those with revoked certificates."""
        while True:
            await trio.sleep(PING_INTERVAL_S)
            # A loop variable here would keep the last connection and its buffers long after it has closed.
            self._check_connections()

    def _check_connections(self) -> None:
        for connection in list(self.connections):
            with Contained("connection", connection.close, peer=connection.peer):
                connection.ping_if_silent()
                if self._port.why_not(connection.certificate):
                    connection.send_goaway()

    async def close_before_expiry(self) -> None:
        """Until cancelled: close connections gracefully before their clients' certificates expire, and once
        their CAs have been removed."""
        guard = self._port.guard
        while guard is not None and guard.certificates is not None:
            with trio.move_on_after(CERTIFICATES_POLL_S):
                await guard.certificates.changed.wait()
            for http2_connection in list(self.connections):
                if guard.expires_soon(http2_connection.certificate):
                    http2_connection.ask_to_reconnect()
                elif guard.has_lost_trust(http2_connection.certificate):
                    http2_connection.send_goaway()
            for http1_connection, certificate in list(self._http1_connections.items()):
                if guard.expires_soon(certificate) or guard.has_lost_trust(certificate):
                    http1_connection.ask_to_reconnect()

    async def _hand_over(self) -> None:
        """Let handshakes finish, and tell the HTTP/1.1 clients that keep calling to reconnect."""
        with trio.move_on_after(HANDOVER_S):
            while True:
                for http1_connection in self._http1_connections:
                    http1_connection.ask_to_move()
                await trio.sleep(POLL_S)
                if not self._opening_timeouts and not self._http1_connections:
                    break

    async def stop(self, grace_s: float) -> None:
        """Shut down gracefully. Unary calls that arrive before clients have noticed are still served, because
        not every client fails over when it is refused."""
        grace_ends_at = current_time() + grace_s
        if self._balancer.networks:
            await self._hand_over()
        self._port.refuses_streams = True
        for opening_timeout in self._opening_timeouts:
            opening_timeout.scope.cancel()
        self._port.calls.stop(streams_only=True)
        for http2_connection in list(self.connections):
            http2_connection.send_goaway()
        for http1_connection in self._http1_connections:
            http1_connection.stop()
        connections: list[ServedConnection | Http1Connection]
        connections = [*self.connections, *self._http1_connections]
        with trio.move_on_at(grace_ends_at):
            for connection in connections:
                await connection.has_ended.wait()
        self._port.refuses_all = True
        self._port.calls.stop()
        with trio.move_on_after(SHUTDOWN_STEP_S):
            for connection in connections:
                await connection.has_ended.wait()
        for connection in connections:
            connection.close()
