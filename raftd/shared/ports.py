"""Finds free loopback ports for local processes, and reserves them while those processes are down."""

import random
import socket
from pathlib import Path

ATTEMPTS_MAX = 200
PORT_MIN = 10_000
"""Lower ports belong to well-known services."""
EPHEMERAL_PORT_MIN = 32_768
"""The fallback if the system does not expose its range. This is Linux's default; macOS starts higher."""


class PortBusy(OSError):
    """Another program is listening on a required port."""

    def __init__(self, port: int) -> None:
        super().__init__(f"port {port} of 127.0.0.1 is in use by another program")


def _first_ephemeral_port() -> int:
    try:
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    except FileNotFoundError:
        return EPHEMERAL_PORT_MIN


class PortGuard:
    """Reserves ports by binding sockets to them without listening.

    A server that sets SO_REUSEADDR, as ours and etcd do, can still listen on a reserved port, but a search
    for a free port sees it as taken, even while its node is down. New ports are chosen below the ephemeral
    range. Otherwise a client redialling a dead node could be assigned that very port, connect to itself, and
    block it.

    Some systems do not let a server listen on a reserved port. There, ports are found but not reserved.
    """

    def __init__(self) -> None:
        self._sockets: list[socket.socket] = []

    def take_free(self) -> int:
        """Find a free port and reserve it. Raises OSError if there is none."""
        limit = _first_ephemeral_port()
        if limit <= PORT_MIN:
            return self._bind(0, reuse=False)
        for _ in range(ATTEMPTS_MAX):
            try:
                return self._bind(random.randrange(PORT_MIN, limit), reuse=False)
            except OSError:
                continue
        raise OSError(f"no free port between {PORT_MIN} and {limit}")

    def take(self, port: int) -> None:
        """Reserve a port from an earlier run. Raises PortBusy."""
        try:
            # Set SO_REUSEADDR before binding: connections from the earlier run may linger in TIME_WAIT.
            self._bind(port, reuse=True)
        except OSError:
            raise PortBusy(port) from None

    def close(self) -> None:
        for guard in self._sockets:
            guard.close()

    def _bind(self, port: int, *, reuse: bool) -> int:
        guard = socket.socket()
        try:
            if reuse:
                guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            guard.bind(("127.0.0.1", port))
            guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        except OSError:
            guard.close()
            raise
        port = int(guard.getsockname()[1])
        if _others_may_bind(port):
            self._sockets.append(guard)
        else:
            guard.close()
        return port


def _others_may_bind(port: int) -> bool:
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            other.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
