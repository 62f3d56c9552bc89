"""Listening sockets, with clear errors for addresses that cannot be bound."""

import errno
import math
import os
import socket
import stat
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from itertools import islice
from typing import Final

import trio

from raftd.serving.transport.descriptors import Priority, first_reserved
from raftd.shared.limits import RETRY_S, SLOW_INTERVAL_S
from raftd.shared.log import get_logger
from raftd.shared.settings.hosts import checked_address, split_address
from raftd.shared.settings.unix_urls import socket_path
from raftd.shared.tasks.awake_clock import AwakeClock
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import Contained, name_of, supervise

ACCEPTS_PER_ROUND: Final = 16
"""Connections accepted before yielding to other tasks; their TLS handshakes take about 20 ms in total."""
_OUT_OF_RESOURCES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
_NO_SUCH_ADDRESS: Final = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)

Handler = Callable[[trio.SocketStream], Awaitable[None]]


class Listener:
    """Accepts waiting connections in batches. If it accepted only one connection per round, a busy server
    would reach each connection only after its client had given up and opened another. If a new connection
    gets a reserved descriptor, `evict` closes other connections to make room. If it closes none, the new
    connection is closed."""

    def __init__(
        self,
        listening: trio.socket.SocketType,
        priority: Priority,
        evict: Callable[[], bool],
        path: str | None = None,
    ) -> None:
        """`evict` returns False if it has closed none. `path` is the file of a Unix socket."""
        self._path = path
        self.socket = listening
        self._trio_listener = trio.SocketListener(listening)
        self._accepts_in_round = ACCEPTS_PER_ROUND
        self._priority = priority
        self._evict = evict
        self._next_eviction_at = -math.inf
        self._next_warning_at = -math.inf

    async def accept(self) -> trio.SocketStream:
        while True:
            try:
                accepted = await self._accept_any()
            except OSError as error:
                if error.errno not in _OUT_OF_RESOURCES:
                    raise
                if current_time() >= self._next_warning_at:
                    self._next_warning_at = current_time() + SLOW_INTERVAL_S
                    get_logger().warning("connections cannot be accepted", reason=error.strerror)
                await trio.sleep(RETRY_S)
                continue
            if accepted.socket.fileno() < (limit := first_reserved(self._priority)):
                return accepted
            with accepted.socket:
                if (moved := self._move_below_limit(accepted.socket, limit)) is not None:
                    return trio.SocketStream(moved)
                self._warn_of_refusal(accepted.socket, limit)

    def _move_below_limit(
        self, accepted: trio.socket.SocketType, limit: float
    ) -> trio.socket.SocketType | None:
        """Evict other connections, and return a duplicate of this connection's socket that uses a freed
        descriptor."""
        if current_time() < self._next_eviction_at:
            return None
        if not self._evict():
            self._next_eviction_at = current_time() + RETRY_S
            return None
        with suppress(OSError):
            moved = accepted.dup()
            if moved.fileno() < limit:
                return moved
            moved.close()
        return None

    def _warn_of_refusal(self, refused: trio.socket.SocketType, limit: float) -> None:
        if current_time() >= self._next_warning_at:
            with suppress(OSError):  # already reset; the next one is logged
                get_logger().warning(
                    "connections refused: too many open files",
                    peer=self._path or refused.getpeername()[0],
                    open_files=int(limit),
                    advice="look for a client that leaks connections, or raise LimitNOFILE (ulimit -Hn)",
                )
                self._next_warning_at = current_time() + SLOW_INTERVAL_S

    async def _accept_any(self) -> trio.SocketStream:
        if self._accepts_in_round < ACCEPTS_PER_ROUND:
            self._accepts_in_round += 1
            # If no connection is waiting, or on any error, fall back to Trio's listener.
            if (accepted := self.accept_now()) is not None:
                return accepted
        self._accepts_in_round = 1
        return await self._trio_listener.accept()

    def accept_now(self) -> trio.SocketStream | None:
        """Return a connection that is waiting; None if there is none, and on any error."""
        with suppress(OSError), socket.socket(fileno=socket.dup(self.socket.fileno())) as plain:
            plain.setblocking(False)
            accepted, _ = plain.accept()
            return trio.SocketStream(trio.socket.from_stdlib_socket(accepted))
        return None

    @property
    def port(self) -> int:
        """The TCP port; 0 for a Unix socket."""
        return 0 if self._path else int(self.socket.getsockname()[1])

    def close(self) -> None:
        is_open = self.socket.fileno() >= 0  # later the path may be a successor's
        self.socket.close()
        if self._path and is_open:
            with suppress(OSError):
                os.unlink(self._path)


async def serve_connections(
    listener: Listener, handle: Handler, nursery: trio.Nursery, last_accepts: int = 0
) -> None:
    """Run `handle` in a task of `nursery` for each connection, until cancelled. Then close the listener,
    after taking up to `last_accepts` waiting connections, which that would reset."""

    async def serve(accepted: trio.SocketStream) -> None:
        with Contained("connection", function=name_of(handle)):
            await handle(accepted)

    async def accept_connections() -> None:
        while True:
            nursery.start_soon(serve, await listener.accept(), name="a new connection")

    with closing(listener), AwakeClock.get().ticking():
        try:
            await supervise(accept_connections)
        finally:
            for accepted in islice(iter(listener.accept_now, None), last_accepts):
                nursery.start_soon(serve, accepted, name="a new connection")


class AddressInUse(OSError):
    """Another process listens on `address`."""

    def __init__(self, address: str) -> None:
        super().__init__(errno.EADDRINUSE, f"{address} is in use by another process")
        self.address = address

    def __str__(self) -> str:
        return str(self.strerror)


class CannotListen(OSError):
    """The address cannot be bound, for a reason other than being in use."""

    def __str__(self) -> str:
        return str(self.strerror)


async def check_free(address: str) -> None:
    """Check that a server can listen on `address` now. Raises AddressInUse, CannotListen."""
    for listener in await listen(address):
        listener.close()


async def listen(
    address: str, priority: Priority = Priority.CLIENTS, evict: Callable[[], bool] = lambda: False
) -> list[Listener]:
    """Listen on a Unix socket's URL, or on "host:port" or "[ipv6]:port": on each of the host's addresses that
    this machine has, with the same port, where 0 picks a free one. Raises AddressInUse or CannotListen."""
    listeners: list[Listener] = []
    try:
        if path := socket_path(address):
            _remove_stale_socket(path)
            return [Listener(await _bind(socket.AF_UNIX, path), priority, evict, path)]
        try:
            host, port = split_address(checked_address(address))
        except ValueError:
            raise OSError(errno.EINVAL, "not in the form host:port") from None
        address_infos = await trio.socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        missing_address_error: OSError | None = None
        candidates = dict.fromkeys(
            (family, socket_address) for family, _, _, _, socket_address in address_infos
        )
        for family, (ip, _, *ipv6_fields) in candidates:
            try:
                # As in etcd, "[::]" also accepts IPv4, and "0.0.0.0" also IPv6.
                bound_socket = await _bind(family, (ip, port, *ipv6_fields), is_dual_stack=host == "::")
            except OSError as error:
                if error.errno not in _NO_SUCH_ADDRESS:
                    raise
                missing_address_error = (
                    error  # /etc/hosts lists ::1 for localhost even where IPv6 is switched off
                )
                continue
            listeners.append(Listener(bound_socket, priority, evict))
            port = listeners[-1].port
        if missing_address_error is not None and not listeners:
            raise missing_address_error
        if host == "0.0.0.0":
            with suppress(OSError):  # this machine has no IPv6, or another listener has that side
                listeners.append(Listener(await _bind(socket.AF_INET6, ("::", port)), priority, evict))
    except OSError as error:
        for listener in listeners:
            listener.close()
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(address) from None
        raise CannotListen(error.errno, f"cannot listen on {address}: {error.strerror or error}") from None
    return listeners


async def _bind(family: int, address: object, *, is_dual_stack: bool = False) -> trio.socket.SocketType:
    listening = trio.socket.socket(family, socket.SOCK_STREAM)
    try:
        # Do not let recently closed connections block the port.
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not is_dual_stack)
        await listening.bind(address)
        listening.listen(socket.SOMAXCONN)
    except BaseException:
        listening.close()
        raise
    return listening


def _remove_stale_socket(path: str) -> None:
    """Remove the socket file that a killed server has left. Other files, and sockets in use, stay."""
    with suppress(FileNotFoundError), socket.socket(socket.AF_UNIX) as probe:
        if not stat.S_ISSOCK(os.lstat(path).st_mode):
            raise OSError(errno.EEXIST, "a file with that name already exists and is not a socket")
        probe.setblocking(False)
        if probe.connect_ex(path) == errno.ECONNREFUSED:
            os.unlink(path)
