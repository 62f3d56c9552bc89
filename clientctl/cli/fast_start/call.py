"""Makes gRPC calls over one blocking socket."""

import time
from collections import deque
from contextlib import closing
from typing import TYPE_CHECKING, Final

from clientctl.arguments.flags_and_toml import name_and_password
from clientctl.cli.fast_start.dialling import dial
from clientctl.cli.fast_start.limits import FAST_START_CALL_S, FAST_START_REPLY_BYTES_MAX
from clientctl.cli.fast_start.unanswered import Unanswered
from raftd.shared.encoding.protobuf_wire import encoded, fields_of
from raftd.shared.http2.client import ClientConnection, Ended
from raftd.shared.http2.events import Received
from raftd.shared.http2.grpc import request_block
from raftd.shared.metadata import HAS_OTHER_ENDPOINTS

if TYPE_CHECKING:
    from clientctl.cli.settings import Settings

_READ_BYTES: Final = 256 * 1024


class BlockingConnection:
    """A connection to the first of `endpoints` that answers. It carries one call after another, as the
    settings' user. Methods raise OSError, including on timeout.

    The constructor also raises ValueError for settings that the full client must handle, or refuse.
    """

    def __init__(self, settings: "Settings", *endpoints: str) -> None:
        name, password = name_and_password(settings.user, settings.password)
        self._scheme = "https" if settings.has_certificates else "http"
        if settings.debug or settings.insecure_skip_tls_verify:
            raise ValueError("the full client handles these flags")
        if name and password is None:
            raise ValueError("the full client asks for the password")
        self._step_s = min(FAST_START_CALL_S, settings.dial_timeout)
        self._latest = time.monotonic() + settings.timeout
        self.until = 0.0
        """The deadline of the present round trip, on the monotonic clock."""
        self.code: int | None = None
        """The present call's gRPC status code, once the server has ended it."""
        self._http2 = ClientConnection(FAST_START_REPLY_BYTES_MAX)
        self._messages: deque[bytes] = deque()
        self._metadata = [(HAS_OTHER_ENDPOINTS, "true")] if len(endpoints) > 1 else []
        self._address, self._socket = dial(settings, endpoints, self._http2.data_to_send(), self._step_s)
        try:
            if name and password:
                self._sign_in(name, password)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._socket.close()

    def begin(self, path: str, *metadata: tuple[str, str]) -> None:
        """Begin a call. An earlier one must have ended."""
        self.code = None
        block = request_block(path, self._address, self._scheme, [*self._metadata, *metadata])
        self._stream = self._http2.open(block)

    def allow(self, seconds: float = float("inf")) -> None:
        """Set the deadline of the next round trip."""
        self.until = min(time.monotonic() + min(seconds, self._step_s), self._latest)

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

    def unary(self, path: str, request: bytes) -> bytes | None:
        """Return the serialized reply of a call, or None if it has failed."""
        self.allow()
        self.begin(path)
        self.send(request, is_last=True)
        reply = self.receive()
        return reply if self.receive() is None and self.code == 0 else None

    def _sign_in(self, name: str, password: str) -> None:
        request = encoded([(1, name.encode()), (2, password.encode())])
        token = dict(fields_of(self.unary("/etcdserverpb.Auth/Authenticate", request) or b"")).get(2)
        if not isinstance(token, bytes):
            raise ValueError("the full client explains why, or continues while authentication is off")
        self._metadata.append(("token", token.decode()))

    def _flush(self) -> None:
        if data := self._http2.data_to_send():
            self._socket.settimeout(self._left_s())
            self._socket.sendall(data)

    def _left_s(self) -> float:
        if (left_s := self.until - time.monotonic()) <= 0:
            raise TimeoutError  # a timeout of 0 would make the socket non-blocking
        return left_s


def connect_to_first(settings: "Settings") -> BlockingConnection:
    """Connect to the first endpoint that answers. Raises `Unanswered` after a timeout, or else OSError or
    ValueError."""
    try:
        return BlockingConnection(settings, *settings.endpoints)
    except TimeoutError:
        raise Unanswered from None


def call(settings: "Settings", path: str, request: bytes) -> bytes | None:
    """Call a unary method on the first endpoint that answers, and return the serialized reply.

    Returns None on any error or anything unusual. The caller then falls back to the full client, which can
    fail over and report errors properly. Raises `Unanswered`.
    """
    try:
        with closing(connect_to_first(settings)) as connection:
            return connection.unary(path, request)
    except (OSError, ValueError):
        return None
