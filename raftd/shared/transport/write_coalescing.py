"""Sends what a connection of HTTP/2 wants to send, in as few system calls as that takes."""

from typing import Any

from raftd.shared.http2.connection import Connection
from raftd.shared.transport.options import SENT_TOGETHER_BYTES
from raftd.shared.transport.polling import Poller
from raftd.shared.transport.sockets import Socket


class Output:
    def __init__(self, http2: Connection[Any], connected: Socket) -> None:
        self._http2 = http2
        self._socket = connected
        self._poller = Poller.get()
        self._left_bytes = 0
        self.sent_bytes = 0
        """All that has been sent."""
        self._is_last = False
        self._will_send = False
        """True if `send` is going to be called anyway."""

    def wait(self) -> None:
        """Send nothing until `send` is called: more is to come."""
        self._will_send = True

    @property
    def unsent_bytes(self) -> int:
        """Bytes that the kernel has not taken. The socket calls `has_room` when they are fewer."""
        return self._socket.unsent_bytes + self._left_bytes

    def send(self) -> None:
        """Send all that there is, or its beginning if it is much: the rest follows by `go_on`."""
        self._will_send = False
        if self._left_bytes and self._socket.unsent_bytes:
            return  # it has to wait for what is before it
        if data := self._http2.data_to_send(SENT_TOGETHER_BYTES):
            self.sent_bytes += len(data)
            self._socket.send(data)
        self._left_bytes = self._http2.outgoing.framed_bytes
        if self._left_bytes:
            self._socket.ask_for_room()
        elif self._is_last:
            self._socket.end_sending()

    def end(self) -> None:
        """Send all that there is, and tell the other side that nothing follows."""
        self._is_last = True
        self.send()

    def go_on(self) -> None:
        """Send what was left, because the socket has room."""
        if self._left_bytes and not self._socket.unsent_bytes:
            self.send()

    def send_soon(self, *, alone: bool) -> None:
        """Send at once what nothing else will join, the rest at the end of this turn."""
        if self._will_send:
            return
        if alone:
            self.send()
        else:
            self._will_send = True
            self._poller.call_soon(self.send)
