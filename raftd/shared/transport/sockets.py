"""A connected non-blocking socket, in plaintext or with TLS.

`send` writes directly to the kernel, without a task in between. A task is started only for data that the
kernel does not accept at once, and ends when that has been sent.

There are two ways to read, and a socket uses only one at a time. HTTP/2 registers a callback with `read_by`,
which saves a task switch for each request. HTTP/1 has a task for each connection anyway, and awaits
`receive`.
"""

import socket
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from raftd.shared.tasks.containment import name_of, report, spawn_detached
from raftd.shared.tasks.interrupts import uninterrupted
from raftd.shared.tasks.polling import Poller
from raftd.shared.transport.send_progress import BacklogProgress, DrainedBytes, tcp_counters
from raftd.shared.transport.tls import TlsSession

_READ_BYTES: Final = 64 * 1024
"""The size of one read. It can contain hundreds of small calls, and nothing else runs until all of
them have started. At four times this size, a busy leader misses its heartbeats."""
REPLIES_READ_BYTES: Final = 1024 * 1024
"""How much a client reads in one round. With the server's smaller limit, a reply of several megabytes would
take dozens of a busy proxy's rounds."""


class Socket:
    """Owns a connection's socket and its queue of unsent data.

    `on_writable` is called when queued data has been sent, after `request_writable`, and on close.
    """

    def __init__(
        self, connected: socket.socket, on_writable: Callable[[], None], tls: TlsSession | None = None
    ) -> None:
        """`tls` must have completed its handshake."""
        self.is_closed = False
        self._socket = connected
        self._tls = tls

        self.read_bytes = 0
        """The bytes read so far, including those of incomplete TLS records."""
        self.failure: OSError | None = None
        """The error that ended reception; None after an orderly close."""
        self._may_have_more = False
        """True if the last read filled its buffer."""
        self._poller = Poller.get()
        self._on_data: Callable[[bytes], None] | None = None
        self._round_bytes = _READ_BYTES

        self.unsent_bytes = 0
        """The total length of `_unsent`."""
        self._unsent: deque[memoryview] = deque()
        self._on_writable = on_writable
        self._wants_writable = False
        self._is_flushing = False
        """True while the task `_flush` runs: as long as there is unsent data, or `_wants_writable` is set."""
        self._should_end_sending = False
        self._backlog_progress = BacklogProgress()
        self._drained_counter = DrainedBytes()

    # Reading in a task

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

    # Reading with a callback

    def read_by(self, take: Callable[[bytes], None], round_bytes: int = _READ_BYTES) -> None:
        """Call `take` with incoming data, up to `round_bytes` at a time, and with empty bytes at the end. If
        it raises, the connection ends."""
        self._on_data = take
        self._round_bytes = round_bytes
        self._poller.watch(self._socket, self._on_readable)

    def pause(self) -> None:
        """Stop reading until `read_by` is called again."""
        self._poller.forget(self._socket)

    def _on_readable(self) -> None:
        try:
            self._take_available()
        except Exception as error:
            report("connection", error, function=name_of(self._on_data))
            self._abort()

    def _take_available(self) -> None:
        """Pass the callback one round's data, and then the end of the connection if that has come too."""
        assert self._on_data is not None, "the socket is not being watched"
        data = self._read()
        if data and self._may_have_more:
            parts: list[bytes] = []
            left_bytes = self._round_bytes
            while data:
                parts.append(data)
                left_bytes -= len(data)
                data = self._read() if self._may_have_more and left_bytes >= _READ_BYTES else None
            self._on_data(b"".join(parts))
        # Now `data` is the result of a single short read, or the end (empty), or nothing (None).
        if data is not None and not self.is_closed:
            if not data:
                self.pause()
            self._on_data(data)

    # Reading in either way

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

    # Sending

    @uninterrupted
    def send(self, data: bytes) -> None:
        """Send data, queuing whatever the kernel does not accept now."""
        if self.is_closed:
            return
        if self._tls is not None:
            try:
                data = self._tls.encrypt(data)
            except ssl.SSLError:
                return  # the session is closed, or has failed in a way that the reader will report
        self._send_bytes(data)

    def request_writable(self) -> None:
        """Request a call of `on_writable` in a later turn, as soon as the kernel accepts more."""
        if not self.is_closed:
            self._wants_writable = True
            self._start_to_flush()

    def _send_bytes(self, data: bytes) -> None:
        sent = 0 if self._unsent else self._write(data)
        if sent < len(data):
            self._unsent.append(memoryview(data)[sent:])
            self.unsent_bytes += len(data) - sent
            self._start_to_flush()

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

    def _start_to_flush(self) -> None:
        if not self._is_flushing:
            self._backlog_progress.note_movement()
            self._is_flushing = True
            spawn_detached(self._flush, "connection", self._abort)

    async def _flush(self) -> None:
        try:
            while self._unsent or self._wants_writable:
                await trio.lowlevel.wait_writable(self._socket)
                self._wants_writable = False
                self._backlog_progress.note_movement()
                self._write_unsent()
                self._on_writable()
            if self._should_end_sending:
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

    # Progress of the output: see `raftd.shared.transport.send_progress`

    def progress_at(self) -> float:
        """Return the last `awake_time` at which a backlog of output began, or was seen to shrink."""
        return self._backlog_progress.sample(tcp_counters(self._socket))

    def drained_bytes(self) -> int:
        """Return a total that grows between two calls while a transfer to the peer is under way."""
        return self._drained_counter.sample(tcp_counters(self._socket))

    # Closing

    def end_sending(self) -> None:
        """Shut down the sending side once all data has been sent. Idempotent."""
        self._should_end_sending = True
        if self._tls is not None and not self.is_closed:
            self._send_bytes(self._tls.close_notify())
        if not self.is_closed and not self._unsent:
            self._shut_down(socket.SHUT_WR)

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

    def _abort(self) -> None:
        """End the connection after an unexpected error, as if the other side had closed it."""
        try:
            self.close()
        finally:
            if self._on_data is not None:
                self._on_data(b"")

    def _shut_down(self, direction: int) -> None:
        with suppress(OSError):  # the other side has already closed
            self._socket.shutdown(direction)
