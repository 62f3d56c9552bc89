"""A gRPC client on Trio's own sockets: channels, unary calls and streams."""

import math
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import trio
from google.protobuf.descriptor import MethodDescriptor

from raftd.shared.errors import DEADLINE_EXCEEDED, UNAVAILABLE, NotTaken, Status
from raftd.shared.limits import RETRY_S
from raftd.shared.outcomes import Outcome
from raftd.shared.reasons import HANDSHAKE_REASONS, Reason
from raftd.shared.settings.hosts import split_address
from raftd.shared.settings.networks import OUTSIDE_TEXT, Networks, allows
from raftd.shared.settings.unix_urls import server_name, socket_path
from raftd.shared.systems import refuse_on_windows, socket_error_text
from raftd.shared.tasks.awake_clock import Timeout, awake_time, sleep_awake
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import spawn_detached
from raftd.shared.tls.contexts import client_context
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.handshake_errors import details_of, explained, reason_of
from raftd.shared.transport.client.addresses import connect_to_any, resolve
from raftd.shared.transport.client.connection import DialedConnection, DialedStream
from raftd.shared.transport.http2_stream import decoded
from raftd.shared.transport.method import Method
from raftd.shared.transport.options import CLIENT_OPTIONS, CONNECT_S, CONNECT_S_MAX, ClientOptions
from raftd.shared.transport.raw_sockets import detach_socket, handshake
from raftd.shared.transport.sockets import Socket
from raftd.shared.transport.tls import TlsSession

CALL_ATTEMPTS: Final = 3
"""The number of attempts for a call that the server has certainly not processed."""

CredentialsSource = TlsCredentials | Callable[[], Awaitable[TlsCredentials]] | None
"""If this is a function, it is called for each new connection, so that renewed certificates are picked up."""
ConnectionCheck = Callable[["Channel"], Awaitable[None]]
"""Checks a new connection, through a channel whose calls all use that connection. Raises Status if the
connection must not be used."""
_CLOSED_TEXT: Final = "the channel was closed"


class Fallback(NamedTuple):
    """Other servers that the caller could use. Once a connection attempt has met silence for `head_start_s`,
    `answers` is called, and the attempt fails if that returns True before the silence ends."""

    head_start_s: Callable[[], float]
    answers: Callable[[], Awaitable[bool]]


class _Progress:
    """When a connection attempt last had a sign of life, and what to report if it gets no further."""

    def __init__(self) -> None:
        self.heard_at = awake_time()
        self.reason = Reason.CONNECTION_DROPPED
        self.problem = "no answer, not even a refusal"

    def on_heard(self) -> None:
        self.heard_at = awake_time()
        self.reason = Reason.CONNECTION_FAILED
        self.problem = "no answer"


class Server:
    """A server's address, and the current connection to it."""

    def __init__(self, address: str, credentials: CredentialsSource, options: ClientOptions) -> None:
        self.address = address
        self.channels = 0
        """The number of open channels that use this server."""
        self.checks: dict[Channel, ConnectionCheck] = {}
        """The checks that each new connection must pass. A check applies while the channel that added it is
        open."""
        self.fallback: Fallback | None = None
        self._credentials = credentials
        self._options = options
        self._connection: DialedConnection | None = None
        self._connect_lock = trio.Lock()
        self._failures = 0
        """The number of failed connection attempts."""
        self._last_failure = Status(UNAVAILABLE, _CLOSED_TEXT)
        self._is_closed = False

    @property
    def is_connected(self) -> bool:
        return self._connection is not None and self._connection.takes_calls

    async def connection(self, *, wait_for_ready: bool) -> DialedConnection:
        """Return a usable connection, connecting if necessary. Raises Status on failure, unless
        `wait_for_ready` is set."""
        while True:
            current = self._connection
            if current is not None and current.takes_calls:
                return current
            failures_before = self._failures
            try:
                async with self._connect_lock:
                    if self._connection is None or not self._connection.takes_calls:
                        if self._is_closed:
                            raise Status(UNAVAILABLE, _CLOSED_TEXT, Outcome.NOT_DONE)
                        if self._failures > failures_before:  # an attempt failed while this call waited
                            raise self._last_failure.copy()
                        self._connection = await self._connect_and_record()
            except Status:
                if not wait_for_ready or self._is_closed:
                    raise
                await trio.sleep(RETRY_S)

    async def add_check(self, channel: Channel, check: ConnectionCheck) -> None:
        """See `Channel.check_connections`."""
        async with self._connect_lock:
            self.checks[channel] = check
            if self._connection is not None and self._connection.takes_calls:
                await check(channel.bound_to(self._connection, lambda: None))

    def close(self) -> None:
        """Close the connection and fail its calls."""
        self._is_closed = True
        if self._connection is not None:
            self._connection.close(Status(UNAVAILABLE, _CLOSED_TEXT))

    async def _connect_and_record(self) -> DialedConnection:
        """Connect, recording any failure. Raises Status."""
        try:
            connection = await self._connect_or_fall_back()
        except Status as failure:
            self._failures += 1
            self._last_failure = failure
            raise
        if self._is_closed:  # meanwhile, when there was no connection to close yet
            connection.close()
            raise Status(UNAVAILABLE, _CLOSED_TEXT, Outcome.NOT_DONE)
        return connection

    async def _connect_or_fall_back(self) -> DialedConnection:
        """Connect, unless the server is silent and the fallback answers first. Raises Status."""
        progress = _Progress()
        fallback = self.fallback
        if fallback is None:
            return await self._connect(progress)
        head_start_s = fallback.head_start_s()
        watcher_scope = trio.CancelScope()

        async def cancel_if_fallback_answers() -> None:
            with watcher_scope:
                # Each sign of life gives the server a new head start.
                heard_at = -math.inf
                while heard_at != progress.heard_at:
                    heard_at = progress.heard_at
                    await sleep_awake(heard_at + head_start_s - awake_time())
                    if heard_at == progress.heard_at and not await fallback.answers():
                        return
                attempt_scope.cancel()

        with trio.CancelScope() as attempt_scope:
            # A nursery would wrap the caller's exceptions in a group.
            spawn_detached(cancel_if_fallback_answers, "connection")
            try:
                return await self._connect(progress)
            finally:
                watcher_scope.cancel()
        raise not_connected(self.address, progress.reason, progress.problem)

    async def _connect(self, progress: _Progress) -> DialedConnection:
        """Resolve the address, and connect within the time limits. Raises Status."""
        is_resolved_here = not socket_path(self.address) and self._options.tunnel is None
        hosts = await resolve(self.address, self._options.logs_slow_dns) if is_resolved_here else []
        if hosts and self._credentials is None:
            hosts = _plaintext_hosts(self.address, hosts, self._options.plaintext_networks)
        give_up_at = awake_time() + CONNECT_S_MAX
        with Timeout(CONNECT_S) as timeout:

            def on_progress() -> None:
                progress.on_heard()
                timeout.restart(min(CONNECT_S, give_up_at - awake_time()))

            try:
                return await self._open(hosts, on_progress)
            except ssl.SSLError as error:
                problem = f"TLS handshake failed: {explained(error)}"
                raise not_connected(self.address, reason_of(error), problem, details_of(error)) from None
            except OSError as error:
                raise not_connected(self.address, *_socket_failure(error)) from None
        raise not_connected(self.address, progress.reason, progress.problem)

    async def _open(self, hosts: list[str], on_progress: Callable[[], None]) -> DialedConnection:
        """Connect and wait for the server's settings, since the kernel accepts connections even for a hung
        server. `hosts` are its IP addresses. `on_progress` is called at each sign of life."""
        credentials = await self._credentials() if callable(self._credentials) else self._credentials
        if path := socket_path(self.address):
            refuse_on_windows("a Unix socket", OSError)
            authority = host = server_name(path)
            stream = await trio.open_unix_socket(path)
        else:
            authority = self.address
            host, port = split_address(authority)
            tunnel = self._options.tunnel
            stream = await (connect_to_any(hosts, port) if tunnel is None else tunnel(host, port))
        raw_socket = detach_socket(stream, self._options.dead_after_s)
        on_progress()
        connection = tls = None
        try:
            if credentials is not None:
                tls = TlsSession(client_context(credentials), host)
                await handshake(raw_socket, tls, on_progress)
            connection = DialedConnection(
                Socket(raw_socket, lambda: None if connection is None else connection.on_writable(), tls),
                authority,
                "http" if credentials is None else "https",
                self._options.receive_bytes,
                self._options.liveness,
            )
            connection.start()
            spawn_detached(connection.run, "connection", connection.close)
            await self._run_checks(connection, on_progress)
            await connection.handshake_done.wait()
            if connection.takes_calls:
                return connection
            if isinstance(failure := connection.failure, Status):
                raise not_connected(self.address, Reason.CONNECTION_FAILED, failure.text, failure.details)
            raise failure or ConnectionResetError("the other side closed the connection")
        except BaseException:
            if connection is not None:
                connection.close()
            raw_socket.close()
            raise

    async def _run_checks(self, connection: DialedConnection, on_progress: Callable[[], None]) -> None:
        """Run the checks while the server's settings are on their way, so that they add no round trip."""
        try:
            for channel, check in list(self.checks.items()):
                await check(channel.bound_to(connection, on_progress))
        except Status:
            if connection.takes_calls:  # otherwise the connection's own failure explains more
                raise


class _SingleConnection(Server):
    """A server that is never dialled again. `on_call` is called before each call."""

    def __init__(self, address: str, connection: DialedConnection, on_call: Callable[[], None]) -> None:
        super().__init__(address, None, CLIENT_OPTIONS)
        self._only_connection = connection
        self._on_call = on_call

    async def connection(self, *, wait_for_ready: bool) -> DialedConnection:
        self._on_call()
        return self._only_connection


class Channel:
    """A channel to one address, which connects and reconnects automatically. `connect` yields it.

    A `method` is a descriptor, or the path of a method whose messages are then serialized bytes, as with
    `raw`. `timeout` is in seconds; metadata keys are lower case. Calls raise `Status`. A CANCELLED that this
    side did not cause, as from a stopping server, is reported as UNAVAILABLE. `outcome` comes from the
    trailer of that name, and is NOT_DONE for a call that was certainly not processed.
    """

    def __init__(self, server: Server, metadata: Mapping[str, str] | None = None) -> None:
        self._metadata = metadata
        self.address = server.address
        self._server = server
        self._methods: dict[tuple[MethodDescriptor, bool], Method] = {}

    async def unary(
        self,
        method: MethodDescriptor | str,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
        raw: bool = False,
        wait_for_ready: bool = False,
        as_chunks: bool = False,
    ) -> Any:
        """Call a unary method and return its reply.

        With `wait_for_ready`, wait for a connection instead of failing. With `as_chunks`, a large reply to
        a raw call is returned as `Chunks`.
        """
        resolved_method = self._method(method, raw)
        encoded = resolved_method.encode_request(request)
        deadline = _deadline(timeout)
        reply = await self._call_with_retries(
            lambda connection: connection.unary(
                resolved_method.path, encoded, deadline, self._merged_metadata(metadata), as_chunks
            ),
            deadline,
            wait_for_ready,
        )
        return decoded(resolved_method.decode_reply, [reply])[0]

    @asynccontextmanager
    async def stream(
        self,
        method: MethodDescriptor | str,
        request: Any = None,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
        raw: bool = False,
        wait_for_ready: bool = False,
    ) -> AsyncIterator[DialedStream]:
        """Call a streaming method. Pass `request` if the client does not stream.

        Leaving the context ends the call and drops unsent messages. If only the client streams, the reply is
        the one message received.
        """
        resolved_method = self._method(method, raw)
        deadline = _deadline(timeout)
        stream = await self._call_with_retries(
            lambda connection: connection.stream(resolved_method, deadline, self._merged_metadata(metadata)),
            deadline,
            wait_for_ready,
        )
        timer = None
        if timeout is not None:
            timer = trio.CancelScope()
            abort = partial(stream.finish, Status(UNAVAILABLE, "the call was aborted"), {})
            spawn_detached(partial(_expire, stream, deadline, timer), "handler", abort)
        try:
            if request is not None:
                await stream.send(request)
                stream.close_sending()
            yield stream
        finally:
            if timer is not None:
                timer.cancel()
            stream.close()

    def _merged_metadata(self, metadata: Mapping[str, str] | None) -> Mapping[str, str] | None:
        return metadata if self._metadata is None else {**self._metadata, **(metadata or {})}

    async def check_connections(self, check: ConnectionCheck) -> None:
        """Have each new connection pass `check` before it carries a call; if it does not, the call fails with
        the check's error. A connection that is already open is checked now, which raises that error."""
        await self._server.add_check(self, check)

    def set_fallback(self, fallback: Fallback) -> None:
        """Stop dialling a silent server as soon as `fallback` answers. Calls then fail as never sent.

        :meta private:
        """
        self._server.fallback = fallback

    def bound_to(self, connection: DialedConnection, on_call: Callable[[], None]) -> Channel:
        """Return a channel like this one, whose calls all use `connection`.

        :meta private:
        """
        return Channel(_SingleConnection(self.address, connection, on_call), self._metadata)

    @property
    def is_connected(self) -> bool:
        """True if a call would need no new connection.

        :meta private:
        """
        return self._server.is_connected

    async def ready(self) -> None:
        """Wait until the channel is connected."""
        await self._server.connection(wait_for_ready=True)

    async def connect(self) -> None:
        """Connect now, instead of at the first call. Raises Status."""
        await self._server.connection(wait_for_ready=False)

    async def ping(self) -> None:
        """Wait for one round trip to the server. Raises Status."""
        connection = await self._server.connection(wait_for_ready=False)
        await connection.ping().wait()
        if not connection.takes_calls:
            raise Status(UNAVAILABLE, "the connection was lost")

    async def _call_with_retries[Result](
        self, call: Callable[[DialedConnection], Awaitable[Result]], deadline: float, wait_for_ready: bool
    ) -> Result:
        """Make a call, retrying on a new connection if the server has certainly not processed it."""
        outcome: Outcome | None = Outcome.NOT_DONE
        with trio.CancelScope(deadline=deadline):
            for attempt in range(CALL_ATTEMPTS):
                connection = await self._server.connection(wait_for_ready=wait_for_ready)
                outcome = None
                try:
                    return await call(connection)
                except NotTaken:
                    outcome = Outcome.NOT_DONE
                    if attempt + 1 == CALL_ATTEMPTS:
                        raise
        raise Status(DEADLINE_EXCEEDED, "Deadline Exceeded", outcome)

    def _method(self, method: MethodDescriptor | str, raw: bool) -> Method:
        if isinstance(method, str):
            return Method.unknown(method)
        resolved_method = self._methods.get((method, raw))
        if resolved_method is None:
            resolved_method = self._methods[method, raw] = Method.of(method, raw=raw)
        return resolved_method


_shared_servers: Final[trio.lowlevel.RunVar[dict[Any, Server]]] = trio.lowlevel.RunVar("shared connections")


@asynccontextmanager
async def connect(
    address: str,
    *,
    credentials: CredentialsSource = None,
    options: ClientOptions = CLIENT_OPTIONS,
    isolated: bool = False,
    metadata: Mapping[str, str] | None = None,
) -> AsyncIterator[Channel]:
    """Open a channel to `address` ("host:port"), which connects on first use.

    Leaving the context closes it and ends its running calls. With `credentials` it uses TLS, otherwise
    plaintext. With `isolated` it gets its own connection; otherwise a program's channels to one address share
    one. `metadata` is sent with every call.
    """
    shared: dict[Any, Server] = {} if isolated else _shared_servers.get({})
    if not isolated:
        _shared_servers.set(shared)
    key = address, credentials, options
    server = shared.get(key)
    if server is None:
        server = shared[key] = Server(address, credentials, options)
    server.channels += 1
    channel = Channel(server, metadata)
    try:
        yield channel
    finally:
        server.checks.pop(channel, None)
        server.channels -= 1
        if not server.channels:
            del shared[key]
            server.close()


@asynccontextmanager
async def stream_alone(
    dialled: AbstractAsyncContextManager[Channel],
    method: MethodDescriptor,
    request: Any,
    metadata: Mapping[str, str],
) -> AsyncIterator[DialedStream]:
    """Call a streaming method on a dedicated connection, which is closed with the call."""
    async with dialled as channel, channel.stream(method, request, metadata=metadata) as stream:
        yield stream


def _plaintext_hosts(address: str, hosts: list[str], networks: Networks) -> list[str]:
    """Return those of a server's IP addresses to which plaintext may go. Raises Status if there are none."""
    if allowed := [host for host in hosts if allows(networks, host)]:
        return allowed
    problem = f"{hosts[0]} {OUTSIDE_TEXT}; see --plaintext-networks"
    raise not_connected(address, Reason.PLAINTEXT_FORBIDDEN, problem)


async def _expire(stream: DialedStream, deadline: float, timer: trio.CancelScope) -> None:
    with timer:
        await trio.sleep_until(deadline)
        stream.finish(Status(DEADLINE_EXCEEDED, "Deadline Exceeded"), {})


def _deadline(timeout: float | None) -> float:
    return math.inf if timeout is None else current_time() + timeout


def not_connected(
    address: str, reason: Reason, problem: str, details: Mapping[str, str] | None = None
) -> Status:
    """Return the failure of a call for which no connection could be made, worded as gRPC's client does."""
    where = "" if reason in HANDSHAKE_REASONS else f"; last error: {address}"
    text = f"failed to connect to all addresses{where}: {problem}"
    details = {**(details or {}), "address": address, "problem": problem}
    return Status(UNAVAILABLE, text, Outcome.NOT_DONE, reason=reason, details=details)


def _socket_failure(error: OSError) -> tuple[Reason, str]:
    """Classify and describe a connection error. `trio.open_tcp_stream` reports the real error as the cause,
    possibly in a group."""
    cause = error.__cause__
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[-1]
    if isinstance(cause, OSError):
        error = cause
    reason = (
        Reason.CONNECTION_REFUSED if isinstance(error, ConnectionRefusedError) else Reason.CONNECTION_FAILED
    )
    return reason, socket_error_text(error.errno) if error.errno else str(error)
