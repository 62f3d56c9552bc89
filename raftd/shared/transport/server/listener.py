"""Listening sockets, with clear errors for addresses that cannot be bound."""

import errno
import socket
from contextlib import suppress
from typing import Final

import trio

ACCEPTS_PER_ROUND: Final = 16
"""Their TLS handshakes take about 20 ms."""


class Listener(trio.abc.Listener[trio.SocketStream]):
    """Accepts waiting connections in batches. At one per round, a busy server would reach each connection
    only after its client had given up and opened another."""

    def __init__(self, listening: trio.socket.SocketType) -> None:
        self.socket = listening
        self._waiting = trio.SocketListener(listening)
        self._in_this_round = ACCEPTS_PER_ROUND

    async def accept(self) -> trio.SocketStream:
        if self._in_this_round < ACCEPTS_PER_ROUND:
            self._in_this_round += 1
            # If no connection is waiting, or on any error, fall back to Trio's listener.
            with suppress(OSError), socket.socket(fileno=socket.dup(self.socket.fileno())) as plain:
                plain.setblocking(False)
                accepted, _ = plain.accept()
                return trio.SocketStream(trio.socket.from_stdlib_socket(accepted))
        self._in_this_round = 1
        return await self._waiting.accept()

    async def aclose(self) -> None:
        await self._waiting.aclose()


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
        listener.socket.close()


async def listen(address: str) -> list[Listener]:
    """Listen on "host:port" or "[ipv6]:port", on all the host's addresses with the same port; port 0 picks a
    free one. Raises AddressInUse or CannotListen."""
    host, _, port_text = address.rpartition(":")
    if not host or not port_text.isdecimal() or int(port_text) > 65535:
        raise CannotListen(errno.EINVAL, f"cannot listen on {address}: not of the form host:port")
    host, port = host.strip("[]"), int(port_text)
    listeners: list[Listener] = []
    try:
        found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for family, kind, protocol, _name, socket_address in found:
            listener = trio.socket.socket(family, kind, protocol)
            try:
                # Do not let recently closed connections block the port.
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    # "[::]" also accepts IPv4, as in etcd.
                    listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host != "::")
                await listener.bind((socket_address[0], port, *socket_address[2:]))
                listener.listen(socket.SOMAXCONN)
            except BaseException:
                listener.close()
                raise
            listeners.append(Listener(listener))
            port = listener.getsockname()[1]
    except OSError as error:
        for opened in listeners:
            opened.socket.close()
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(address) from None
        raise CannotListen(error.errno, f"cannot listen on {address}: {error.strerror}") from None
    return listeners
