"""A connected non-blocking socket, in plaintext or with TLS.

`send` writes directly to the kernel, without a task in between. A task is started only for data that the
kernel does not accept at once, and ends when that has been sent.
"""

import math
import socket
import ssl
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from struct import Struct
from struct import error as StructError
from typing import Final

import trio

from raftd.shared.tasks.awake_clock import awake_time
from raftd.shared.tasks.containment import name_of, report, spawn_detached
from raftd.shared.tasks.interrupts import uninterrupted
from raftd.shared.tasks.polling import Poller
from raftd.shared.transport.tls import TlsSession

_READ_BYTES: Final = 64 * 1024
"""One read can contain hundreds of small calls, and nothing else runs until all have started. With four times
this size, a leader missed its heartbeats."""
REPLIES_READ_BYTES: Final = 1024 * 1024
"""What a client reads in one round. With the server's smaller limit, a reply of several megabytes would take
dozens of a busy proxy's rounds."""
_LINGER_S: Final = 1.0
_RECORD_HEADER: Final = Struct(">3xH")
"""The header of a TLS record, which ends with the size of the rest."""
KERNEL_UNSENT_BYTES: Final = 16_384
"""The kernel would otherwise take megabytes for each peer that does not read, which no budget counts."""
_TCP_NOTSENT_LOWAT: Final = 25
"""Trio sets this option only if `socket` has its name, and the Python of a release lacks that."""
_TCP_INFO: Final = Struct("24xI92xQ16xI")
"""Three fields of Linux's `tcp_info`: the packets in flight, the bytes acknowledged so far, and those that
have not been sent yet."""


class Socket:
    """`on_writable` is called when queued data has been sent, after `request_writable`, and on close.

    Either a task reads with `receive`, or `read_by` registers a callback for the data. Invariant:
    `unsent_bytes` is the total length of `_unsent`. A flush task runs while that is not empty, or a writable
    notification is requested.
    """

    def __init__(
        self, connected: socket.socket, on_writable: Callable[[], None], tls: TlsSession | None = None
    ) -> None:
        """`tls` must have completed its `handshake`."""
        self.unsent_bytes = 0
        self.read_bytes = 0
        """The bytes read so far, including those of incomplete TLS records."""
        self.is_closed = False
        self._socket = connected
        self._tls = tls
        self._on_writable = on_writable
        self._unsent: deque[memoryview] = deque()
        self._may_have_more = False
        self._is_flushing = self._wants_writable = False
        self._ends_sending = False
        self._poller = Poller.get()
        self._take: Callable[[bytes], None] | None = None
        self._round_bytes = _READ_BYTES
        self._progress_at = -math.inf
        self._backlog_from = math.inf
        """The bytes that were acknowledged at the last call of `progress_at`, if others were waiting."""
        self._in_flight_from: int | None = None
        """The bytes that were acknowledged at the last call of `drained_bytes`, if others were in flight."""
        self._drained_bytes = 0
        self.failure: OSError | None = None
        """The error that ended reception; None after an orderly close."""

    async def receive(self) -> bytes:
        """Wait for data and return it; empty at the end of the connection, whatever the cause."""
        while not self.is_closed:
            if self._may_have_more:
                # Yield, or a reader that always finds data would starve other tasks.
                await trio.lowlevel.checkpoint()
            else:
                try:
                    await trio.lowlevel.wait_readable(self._socket)
                except trio.ClosedResourceError:
                    break
            data = self._read()
            if data is not None:
                return data
        return b""

    def read_by(self, take: Callable[[bytes], None], round_bytes: int = _READ_BYTES) -> None:
        """Call `take` with incoming data, up to `round_bytes` at a time, and with empty bytes at the end. If
        it raises, the connection ends."""
        self._take, self._round_bytes = take, round_bytes
        self._poller.watch(self._socket, self._readable)

    def pause(self) -> None:
        """Stop reading until `read_by` is called again."""
        self._poller.forget(self._socket)

    def _readable(self) -> None:
        try:
            self._take_available()
        except Exception as error:
            report("connection", error, function=name_of(self._take))
            self._abort()

    def _abort(self) -> None:
        """End the connection after an unexpected error, as if the other side had closed it."""
        try:
            self.close()
        finally:
            if self._take is not None:
                self._take(b"")

    def _take_available(self) -> None:
        assert self._take is not None, "the socket is not being watched"
        data = self._read()
        if data and self._may_have_more:
            parts: list[bytes] = []
            left_bytes = self._round_bytes
            while data:
                parts.append(data)
                left_bytes -= len(data)
                data = self._read() if self._may_have_more and left_bytes >= _READ_BYTES else None
            self._take(b"".join(parts))
        if data is not None and not self.is_closed:
            if not data:
                self.pause()
            self._take(data)

    def _read(self) -> bytes | None:
        """Return the available data: None if there is none now, empty at the end."""
        if self._tls is not None and self._tls.has_ended:
            self.failure = self._tls.failure
            return b""
        try:
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            self._may_have_more = False
            return None
        except OSError as error:
            self.failure = error
            return b""
        self.read_bytes += len(data)
        self._may_have_more = len(data) == _READ_BYTES
        if self._tls is None or not data:
            return data
        data = self._tls.decrypt(data)
        if self._tls.has_ended:
            self._shut_down(socket.SHUT_RD)  # makes the socket readable, so that the next read reports it
        return data or None

    @uninterrupted
    def send(self, data: bytes) -> None:
        """Send data, queuing whatever the kernel does not accept now."""
        if self.is_closed:
            return
        if self._tls is not None:
            try:
                data = self._tls.encrypt(data)
            except ssl.SSLError:
                return  # the session is closed, or the reader has got the same failure
        self._send_bytes(data)

    def _send_bytes(self, data: bytes) -> None:
        sent = 0 if self._unsent else self._write(data)
        if sent < len(data):
            self._unsent.append(memoryview(data)[sent:])
            self.unsent_bytes += len(data) - sent
            self._start_to_flush()

    def request_writable(self) -> None:
        """Request a call of `on_writable` in a later turn, as soon as the kernel accepts more."""
        if not self.is_closed:
            self._wants_writable = True
            self._start_to_flush()

    def progress_at(self) -> float:
        """Return the last `awake_time` at which a backlog of output began or was seen to shrink.

        The kernel buffers megabytes, which a slow link takes minutes to drain, so this samples its counters.
        Output that has not had to wait does not count: the kernel of a hung process acknowledges that too.
        """
        _, acknowledged_bytes, unsent_bytes = self._tcp_info()
        if acknowledged_bytes > self._backlog_from:
            self._progress_at = awake_time()
        self._backlog_from = acknowledged_bytes if unsent_bytes else math.inf
        return self._progress_at

    def drained_bytes(self) -> int:
        """Return a total that grows by what the peer has acknowledged since the last call, provided that
        packets were in flight then. The kernel of a hung process acknowledges too, but it does so at once."""
        in_flight, acknowledged_bytes, _ = self._tcp_info()
        if self._in_flight_from is not None:
            self._drained_bytes += max(0, acknowledged_bytes - self._in_flight_from)
        self._in_flight_from = acknowledged_bytes if in_flight else None
        return self._drained_bytes

    def _tcp_info(self) -> tuple[int, int, int]:
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            in_flight, acknowledged_bytes, unsent_bytes = _TCP_INFO.unpack(info)
        except AttributeError, OSError, StructError:
            return 0, 0, 0  # not TCP, or not Linux
        return in_flight, acknowledged_bytes, unsent_bytes

    def _start_to_flush(self) -> None:
        if not self._is_flushing:
            self._progress_at = awake_time()
            self._is_flushing = True
            spawn_detached(self._flush, "connection", self._abort)

    def close(self) -> None:
        """Close the socket, dropping unsent data. Idempotent."""
        if self.is_closed:
            return
        if self._tls is not None and not self._unsent:  # otherwise the reader must see that data is missing
            self._write(self._tls.close_notify())
        self.is_closed = True
        self._unsent.clear()
        self.unsent_bytes = 0
        self._poller.forget(self._socket)
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()
        self._on_writable()

    def end_sending(self) -> None:
        """Shut down the sending side once all data has been sent. Idempotent."""
        self._ends_sending = True
        if self._tls is not None and not self.is_closed:
            self._send_bytes(self._tls.close_notify())
        if not self.is_closed and not self._unsent:
            self._shut_down(socket.SHUT_WR)

    def _shut_down(self, direction: int) -> None:
        with suppress(OSError):  # the other side has already closed
            self._socket.shutdown(direction)

    def _write(self, data: bytes | memoryview) -> int:
        """Return the number of bytes that the kernel has accepted."""
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0
        except OSError:
            # The connection is lost. Drop the data; the reader still gets what was received, and then the
            # end.
            return len(data)

    async def _flush(self) -> None:
        try:
            while self._unsent or self._wants_writable:
                await trio.lowlevel.wait_writable(self._socket)
                self._wants_writable = False
                self._progress_at = awake_time()
                self._write_unsent()
                self._on_writable()
            if self._ends_sending:
                self.end_sending()
        except trio.ClosedResourceError:
            return  # `close` has dropped the rest
        finally:
            self._is_flushing = False

    @uninterrupted
    def _write_unsent(self) -> None:
        while self._unsent:
            first = self._unsent[0]
            sent = self._write(first)
            self.unsent_bytes -= sent
            if sent < len(first):
                self._unsent[0] = first[sent:]
                return
            self._unsent.popleft()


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
        elif len(header := header + received) == _RECORD_HEADER.size:
            header, (body_bytes,) = b"", _RECORD_HEADER.unpack(header)


async def linger(connected: socket.socket) -> None:
    """End the output, and discard input until the other side closes, for at most `_LINGER_S`.

    Closing a socket with unread input resets the connection, and a balancer may then drop the last output."""
    with suppress(OSError), trio.move_on_after(_LINGER_S):
        connected.shutdown(socket.SHUT_WR)
        while await _receive_some(connected, _READ_BYTES):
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
