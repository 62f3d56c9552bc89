"""Listening sockets, and why an address cannot be listened on."""

import errno
import socket
from contextlib import suppress
from typing import Final

import trio

ACCEPTS_PER_ROUND: Final = 16
"""Their TLS handshakes take some 20 ms."""


class Listener(trio.abc.Listener[trio.SocketStream]):
    """Accepts waiting connections together. With one in each round, a busy server would reach each only when
    its client has given up and queued another."""

    def __init__(self, listening: trio.socket.SocketType) -> None:
        self.socket = listening
        self._waiting = trio.SocketListener(listening)
        self._in_this_round = ACCEPTS_PER_ROUND

    async def accept(self) -> trio.SocketStream:
        if self._in_this_round < ACCEPTS_PER_ROUND:
            self._in_this_round += 1
            # If none waits, or anything fails, Trio's listener deals with it.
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
    """`address` cannot be listened on, for another reason than that it is in use."""

    def __str__(self) -> str:
        return str(self.strerror)


async def check_free(address: str) -> None:
    """Check that a server can listen on `address` now. Raises AddressInUse, CannotListen."""
    for listener in await listen(address):
        listener.socket.close()


async def listen(address: str) -> list[Listener]:
    """Listen on "host:port" or "[ipv6]:port", on all addresses of the host, which have one port; port 0 takes
    a free one. Raises AddressInUse, CannotListen."""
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
                # Connections that have just ended do not hold the port.
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    # "[::]" takes IPv4 as well, as etcd does.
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
