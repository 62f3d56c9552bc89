"""A connected socket that is read and written without waiting, in plaintext or by TLS.

There is no task between a writer and the socket: data are with the kernel when `send` returns. Only for what
the kernel does not take at once there is a task, until that has gone.
"""

import socket
import ssl
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from raftd.shared.transport.interrupts import uninterrupted
from raftd.shared.transport.polling import Poller

_READ_BYTES: Final = 64 * 1024
"""They can bring hundreds of small calls, and nobody else has a turn until all have begun: with four times as
many, a leader missed its heartbeats."""
REPLIES_READ_BYTES: Final = 1024 * 1024
"""A client takes so many in one round. With no more than a server takes, a reply of megabytes would wait for
dozens of a busy proxy's rounds."""
_RECORD_BYTES: Final = 16 * 1024
"""As much as one read brings by TLS: then there may be more."""
_NOT_NOW: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Socket:
    """`has_room` is called when something that had waited has been sent, when that was asked for, and at the
    end.

    A task reads by `receive`; or `read_by` names a function that gets the data.

    Invariant: `unsent_bytes` is the total length of `_unsent`; a task sends them while there are any, or
    somebody has asked for room.
    """

    def __init__(self, connected: socket.socket, has_room: Callable[[], None]) -> None:
        self.unsent_bytes = 0
        self.is_closed = False
        self._socket = connected
        self._is_tls = isinstance(connected, ssl.SSLSocket)
        self._has_room = has_room
        self._unsent: deque[memoryview] = deque()
        self._may_have_more = False
        self._is_flushing = self._is_room_wanted = False
        self._ends_sending = False
        self._poller = Poller.get()
        self._take: Callable[[bytes], None] | None = None
        self._round_bytes = _READ_BYTES
        self.failure: OSError | None = None
        """Why nothing more can be received, if it was not the other side's wish."""

    async def receive(self) -> bytes:
        """Wait for data, and return them; nothing at the end, however that came about."""
        while not self.is_closed:
            if self._may_have_more:
                # A reader that always finds something must let others run as well.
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
        """Have `take` called with what arrives, up to `round_bytes` at a time, and with nothing at the end.
        It must not raise."""
        self._take, self._round_bytes = take, round_bytes
        self._poller.watch(self._socket, self._readable)

    def pause(self) -> None:
        """Read no more until `read_by` is called again."""
        self._poller.forget(self._socket)

    def _readable(self) -> None:
        assert self._take is not None, "or nobody watches"
        data = self._read()
        # By TLS a read brings one record. With one in each round, a busy process would fall ever further
        # behind a sender of small messages.
        if data and (self._is_tls or self._may_have_more):
            parts: list[bytes] = []
            left_bytes = self._round_bytes
            while data:
                parts.append(data)
                left_bytes -= len(data)
                data = (
                    self._read() if left_bytes >= (_RECORD_BYTES if self._is_tls else _READ_BYTES) else None
                )
            self._take(b"".join(parts))
        if data is not None and not self.is_closed:
            if not data:
                self.pause()
            self._take(data)

    def _read(self) -> bytes | None:
        """None: nothing now; empty: nothing ever."""
        try:
            data = self._socket.recv(_READ_BYTES)
        except _NOT_NOW:
            self._may_have_more = False
            return None
        except OSError as error:
            self.failure = error
            return b""
        self._may_have_more = len(data) == _READ_BYTES or (len(data) >= _RECORD_BYTES and self._is_tls)
        return data

    @uninterrupted
    def send(self, data: bytes) -> None:
        """Send data, or keep what the kernel does not take now."""
        if self.is_closed:
            return
        sent = 0 if self._unsent else self._write(data)
        if sent < len(data):
            self._unsent.append(memoryview(data)[sent:])
            self.unsent_bytes += len(data) - sent
            self._start_to_flush()

    def ask_for_room(self) -> None:
        """Have `has_room` called in a later turn, as soon as the kernel takes more."""
        if not self.is_closed:
            self._is_room_wanted = True
            self._start_to_flush()

    def _start_to_flush(self) -> None:
        if not self._is_flushing:
            self._is_flushing = True
            trio.lowlevel.spawn_system_task(self._flush)

    def close(self) -> None:
        """Drop what has not been sent. Idempotent."""
        if self.is_closed:
            return
        self.is_closed = True
        self._unsent.clear()
        self.unsent_bytes = 0
        self._poller.forget(self._socket)
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()
        self._has_room()

    def end_sending(self) -> None:
        """Tell the other side, after all that was sent, that nothing follows. Idempotent."""
        self._ends_sending = True
        if not self.is_closed and not self._unsent:
            try:
                # Not the method of an SSLSocket, which could not be read any more.
                socket.socket.shutdown(self._socket, socket.SHUT_WR)
            except OSError:
                return  # the other side was faster

    def _write(self, data: bytes | memoryview) -> int:
        """Return the number of bytes that the kernel has taken."""
        try:
            return self._socket.send(data)
        except _NOT_NOW:
            return 0
        except OSError:
            # The connection is lost. What the other side said before is still to be read, and so is its end.
            return len(data)

    async def _flush(self) -> None:
        try:
            while self._unsent or self._is_room_wanted:
                await trio.lowlevel.wait_writable(self._socket)
                self._is_room_wanted = False
                self._write_unsent()
                self._has_room()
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


def taken_over(stream: trio.SocketStream, dead_after_s: int) -> socket.socket:
    """Return the socket of a stream, which is not to be used any more. A machine that answers nothing for so
    long is noticed."""
    connected = socket.socket(fileno=stream.socket.detach())
    connected.setblocking(False)
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    probes = 3
    for option, value in (
        ("TCP_NODELAY", 1),
        ("TCP_KEEPIDLE", max(1, dead_after_s // probes)),
        ("TCP_KEEPALIVE", max(1, dead_after_s // probes)),  # the same on a Mac
        ("TCP_KEEPINTVL", max(1, dead_after_s // probes)),
        ("TCP_KEEPCNT", probes),
        ("TCP_USER_TIMEOUT", dead_after_s * 1000),
    ):
        if hasattr(socket, option):
            connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
    return connected


async def handshake(connected: ssl.SSLSocket, heard: Callable[[], object] = lambda: None) -> None:
    """Call `heard` whenever the other side has said something. Raises ssl.SSLError, OSError."""
    while True:
        try:
            connected.do_handshake()
            return
        except ssl.SSLWantReadError:
            await trio.lowlevel.wait_readable(connected)
            heard()
        except ssl.SSLWantWriteError:
            await trio.lowlevel.wait_writable(connected)
