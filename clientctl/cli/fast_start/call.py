"""Makes one gRPC call over a plain blocking socket."""

import socket
import time
from collections import deque
from typing import TYPE_CHECKING, Final, Self

from clientctl.arguments.endpoints import host_of, parse_endpoint, scheme_of
from clientctl.cli.fast_start.limits import FAST_START_CALL_S, FAST_START_REPLY_BYTES_MAX
from raftd.shared.http2.client import ClientConnection, Ended
from raftd.shared.http2.events import Received
from raftd.shared.http2.grpc import request_block
from raftd.shared.settings.loopback import is_loopback

if TYPE_CHECKING:
    from clientctl.cli.settings import Settings

_READ_BYTES: Final = 256 * 1024


class BlockingStream:
    """The stream of one call, on its own connection. Methods raise OSError, including on timeout.

    The constructor raises ValueError unless the connection is unauthenticated plaintext to a loopback
    address.
    """

    def __init__(self, settings: "Settings", path: str) -> None:
        endpoint = settings.endpoints[0]
        host, address = host_of(endpoint), parse_endpoint(endpoint)
        has_tls = settings.cacert or settings.cert or settings.key or scheme_of(endpoint) == "https"
        is_unusual = "://" in address or settings.user or settings.debug or not settings.insecure_transport
        if has_tls or is_unusual or not is_loopback(host):
            raise ValueError("the fast start is for plaintext on this machine")
        self.until = time.monotonic() + min(FAST_START_CALL_S, settings.timeout, settings.dial_timeout)
        """The deadline, on the monotonic clock."""
        self.code: int | None = None
        """The call's gRPC status code, once the server has ended it."""
        self._socket = socket.create_connection((host, int(address.rpartition(":")[2])), self._left_s())
        self._http2 = ClientConnection(FAST_START_REPLY_BYTES_MAX)
        self._stream = self._http2.open(request_block(path, address, "http", ()))
        self._messages: deque[bytes] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def send(self, message: bytes, *, is_last: bool = False) -> None:
        """Send a message."""
        self._http2.send(self._stream, message)
        if is_last:
            self._http2.end(self._stream)
        self._flush()

    def receive(self) -> bytes | None:
        """Return the next message, or None if the call is over."""
        while not self._messages and self._stream.id in self._http2.streams and not self._http2.is_over:
            self._socket.settimeout(self._left_s())
            if not (data := self._socket.recv(_READ_BYTES)):
                return None
            for event in self._http2.receive(data):
                if isinstance(event, Received):
                    self._messages += event.messages
                elif isinstance(event, Ended):
                    self.code = event.code
            self._flush()
        return self._messages.popleft() if self._messages else None

    def _flush(self) -> None:
        if data := self._http2.data_to_send():
            self._socket.settimeout(self._left_s())
            self._socket.sendall(data)

    def _left_s(self) -> float:
        if (left_s := self.until - time.monotonic()) <= 0:
            raise TimeoutError  # a timeout of 0 would make the socket non-blocking
        return left_s


def call(settings: "Settings", path: str, request: bytes) -> bytes | None:
    """Call a unary method on the first endpoint, and return the serialized reply.

    Returns None on any error or anything unusual. The caller then falls back to the full client, which can
    fail over and report errors properly.
    """
    try:
        with BlockingStream(settings, path) as stream:
            stream.send(request, is_last=True)
            reply = stream.receive()
            return reply if stream.receive() is None and stream.code == 0 else None
    except (OSError, ValueError):
        return None
