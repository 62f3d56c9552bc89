"""Prepares a new connection to become a `Socket`: sets its options, and does the TLS handshake."""

import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from struct import Struct
from typing import Final

import trio

from raftd.shared.transport.tls import TlsSession

_DISCARD_BYTES: Final = 64 * 1024
_LINGER_S: Final = 1.0
_RECORD_HEADER: Final = Struct(">3xH")
"""The header of a TLS record, which ends with the size of the rest."""
KERNEL_UNSENT_BYTES: Final = 16_384
"""Limits the unsent data in the kernel. It would otherwise buffer megabytes for each peer that does not read,
outside all of our budgets."""
_TCP_NOTSENT_LOWAT: Final = 25
"""Trio sets this option only if the `socket` module defines it, and the Python in our releases does not."""


def detach_socket(stream: trio.SocketStream, dead_after_s: int) -> socket.socket:
    """Detach a Trio stream's socket and configure it; the stream must not be used afterwards. TCP keepalives
    detect a machine that is unresponsive for `dead_after_s`."""
    connected = socket.socket(fileno=stream.socket.detach())
    connected.setblocking(False)
    if connected.family not in (socket.AF_INET, socket.AF_INET6):
        return connected  # a Unix socket; Windows does not even have the name AF_UNIX
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "linux":
        connected.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, KERNEL_UNSENT_BYTES)
    probes = 3
    for option, value in (
        ("TCP_NODELAY", 1),
        ("TCP_KEEPIDLE", max(1, dead_after_s // probes)),
        ("TCP_KEEPALIVE", max(1, dead_after_s // probes)),  # macOS's name for TCP_KEEPIDLE
        ("TCP_KEEPINTVL", max(1, dead_after_s // probes)),
        ("TCP_KEEPCNT", probes),
        ("TCP_USER_TIMEOUT", dead_after_s * 1000),
    ):
        if hasattr(socket, option):
            connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
    return connected


async def handshake(
    connected: socket.socket, tls: TlsSession, on_progress: Callable[[], object] = lambda: None
) -> None:
    """Do the TLS handshake, calling `on_progress` whenever the other side has sent something. Raises
    ssl.SSLError or OSError.

    It reads no further than the current record, so that data which follows the handshake is left in the
    socket and makes it readable."""
    received: bytes | None = None
    header, body_bytes = b"", 0
    while True:
        try:
            is_complete = tls.continue_handshake(received)
        except ssl.SSLError:
            with suppress(OSError):
                connected.send(tls.output())  # the alert tells the other side why
            raise
        await _send_all(connected, tls.output())
        if is_complete:
            return
        received = await _receive_some(connected, body_bytes or _RECORD_HEADER.size - len(header))
        on_progress()
        if body_bytes:
            body_bytes -= len(received)
        else:
            header += received
            if len(header) == _RECORD_HEADER.size:
                (body_bytes,) = _RECORD_HEADER.unpack(header)
                header = b""


async def linger(connected: socket.socket) -> None:
    """End the output, and discard input until the other side closes, for at most `_LINGER_S`.

    Closing a socket with unread input resets the connection, and a balancer may then drop the last output."""
    with suppress(OSError), trio.move_on_after(_LINGER_S):
        connected.shutdown(socket.SHUT_WR)
        while await _receive_some(connected, _DISCARD_BYTES):
            await trio.lowlevel.checkpoint()


async def _send_all(connected: socket.socket, data: bytes) -> None:
    while data:
        try:
            data = data[connected.send(data) :]
        except BlockingIOError:
            await trio.lowlevel.wait_writable(connected)


async def _receive_some(connected: socket.socket, size: int) -> bytes:
    await trio.lowlevel.checkpoint_if_cancelled()
    while True:
        try:
            return connected.recv(size)
        except BlockingIOError:
            await trio.lowlevel.wait_readable(connected)
