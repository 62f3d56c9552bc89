"""Write coalescing: sends an HTTP/2 connection's output in as few system calls as possible."""

from collections.abc import Callable
from typing import Any

from raftd.shared.http2.connection import Connection
from raftd.shared.tasks.polling import Poller
from raftd.shared.transport.options import MAX_WRITE_BYTES
from raftd.shared.transport.sockets import Socket


class Output:
    """Writes one connection's frames to its socket. `count_unsent` is told of each change in the bytes that
    wait for the other side."""

    def __init__(
        self, http2: Connection[Any], connected: Socket, count_unsent: Callable[[int], None] = lambda _: None
    ) -> None:
        self._count_unsent = count_unsent
        self._counted_bytes = 0
        self._http2 = http2
        self._socket = connected
        self._poller = Poller.get()
        self._left_bytes = 0
        """The bytes of frames that the last write left for later, because they exceeded MAX_WRITE_BYTES."""
        self.sent_bytes = 0
        """The total sent so far."""
        self._ends_after_output = False
        self._will_send = False
        """True if a call of `send` is already scheduled."""

    def wait(self) -> None:
        """Hold back output until `send` is called, because more is coming."""
        self._will_send = True

    @property
    def unsent_bytes(self) -> int:
        """The bytes not yet written to the kernel. The socket calls `on_writable` when they decrease."""
        return self._socket.unsent_bytes + self._left_bytes

    def send(self) -> None:
        """Send the pending output, or its first part if it is large; `resume` sends the rest."""
        self._will_send = False
        if not (self._left_bytes and self._socket.unsent_bytes):  # earlier data must go first
            self._write()
        self._recount()

    def _recount(self) -> None:
        outgoing, connected = self._http2.outgoing, self._socket
        unsent_bytes = outgoing.unsent_bytes + outgoing.framed_bytes + connected.unsent_bytes
        if change_bytes := (0 if connected.is_closed else unsent_bytes) - self._counted_bytes:
            self._counted_bytes += change_bytes
            self._count_unsent(change_bytes)

    def _write(self) -> None:
        if data := self._http2.data_to_send(MAX_WRITE_BYTES):
            self.sent_bytes += len(data)
            self._socket.send(data)
        self._left_bytes = self._http2.outgoing.framed_bytes
        if self._left_bytes:
            self._socket.request_writable()
        elif self._ends_after_output:
            self._socket.end_sending()

    def end(self) -> None:
        """Send all pending output, then shut down the sending side."""
        self._ends_after_output = True
        self.send()

    def close(self) -> None:
        """Send GOAWAY, unless it would have to wait behind other output, and close the socket."""
        try:
            self._http2.leave()
            if not self.unsent_bytes:
                self.send()
        finally:
            self._socket.close()

    def resume(self) -> None:
        """Continue sending, now that the socket is writable."""
        if self._left_bytes and not self._socket.unsent_bytes:
            self.send()
        else:
            self._recount()

    def send_soon(self, *, alone: bool) -> None:
        """Send at once if the output is `alone`; otherwise at the end of this turn, to coalesce it with
        more."""
        if self._http2.outgoing.unsent_bytes or self._http2.outgoing.framed_bytes > MAX_WRITE_BYTES:
            self._recount()  # one turn can produce any number of large replies
        if self._will_send:
            return
        if alone:
            self.send()
        else:
            self._will_send = True
            self._poller.call_soon(self.send)
