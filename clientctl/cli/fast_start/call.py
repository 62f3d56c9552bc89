"""Makes gRPC calls over one blocking socket."""

import socket
import time
from collections import deque
from contextlib import closing
from typing import TYPE_CHECKING, Final

from clientctl.arguments.endpoints import host_of, parse_endpoint, scheme_of
from clientctl.cli.fast_start.limits import FAST_START_CALL_S, FAST_START_REPLY_BYTES_MAX
from clientctl.cli.fast_start.unanswered import Unanswered
from raftd.shared.encoding.protobuf_wire import encoded, fields_of
from raftd.shared.http2.client import ClientConnection, Ended
from raftd.shared.http2.events import Received
from raftd.shared.http2.grpc import request_block
from raftd.shared.settings.loopback import is_loopback

if TYPE_CHECKING:
    from clientctl.cli.settings import Settings

_READ_BYTES: Final = 256 * 1024


class BlockingConnection:
    """A connection that carries one call after another, as the settings' user. Methods raise OSError,
    including on timeout.

    The constructor also raises ValueError for settings that the full client must handle, or refuse.
    """

    def __init__(self, settings: "Settings", endpoint: str) -> None:
        host, self._address = host_of(endpoint), parse_endpoint(endpoint)
        name, _, password = settings.user.partition(":")
        password = password or settings.password
        has_tls = bool(settings.cacert or settings.cert or settings.key)
        self._scheme = "https" if has_tls else "http"
        is_unusual = "://" in self._address or settings.debug or settings.insecure_skip_tls_verify
        is_allowed = has_tls or (settings.insecure_transport and is_loopback(host))
        if is_unusual or not is_allowed or scheme_of(endpoint) not in ("", self._scheme):
            raise ValueError("the fast start is for TLS, or plaintext on this machine")
        if name and not password:
            raise ValueError("the full client asks for the password")
        self._step_s = min(FAST_START_CALL_S, settings.dial_timeout)
        self._latest = time.monotonic() + settings.timeout
        self.until = 0.0
        """The deadline of the present round trip, on the monotonic clock."""
        self.code: int | None = None
        """The present call's gRPC status code, once the server has ended it."""
        self._http2 = ClientConnection(FAST_START_REPLY_BYTES_MAX)
        self._messages: deque[bytes] = deque()
        self._metadata: list[tuple[str, str]] = []
        self._socket = self._connect(settings, host)
        try:
            if name:
                self._sign_in(name, password)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._socket.close()

    def begin(self, path: str) -> None:
        """Begin a call. An earlier one must have ended."""
        self.code = None
        self._stream = self._http2.open(request_block(path, self._address, self._scheme, self._metadata))

    def allow(self, seconds: float = FAST_START_CALL_S) -> None:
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

    def _connect(self, settings: "Settings", host: str) -> socket.socket:
        if self._scheme == "https":
            from clientctl.cli.fast_start import tls

            context = tls.context_of(settings)
        self.allow()
        connected = socket.create_connection((host, int(self._address.rpartition(":")[2])), self._left_s())
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return tls.handshake(context, connected, host) if self._scheme == "https" else connected

    def _sign_in(self, name: str, password: str) -> None:
        request = encoded([(1, name.encode()), (2, password.encode())])
        token = dict(fields_of(self.unary("/etcdserverpb.Auth/Authenticate", request) or b"")).get(2)
        if not isinstance(token, bytes):
            raise ValueError("the full client explains why, or continues while authentication is off")
        self._metadata = [("token", token.decode())]

    def _flush(self) -> None:
        if data := self._http2.data_to_send():
            self._socket.settimeout(self._left_s())
            self._socket.sendall(data)

    def _left_s(self) -> float:
        if (left_s := self.until - time.monotonic()) <= 0:
            raise TimeoutError  # a timeout of 0 would make the socket non-blocking
        return left_s


def connect_to_first(settings: "Settings") -> BlockingConnection:
    """Connect to the first endpoint. Raises `Unanswered` if it is silent, or else OSError or ValueError."""
    try:
        return BlockingConnection(settings, settings.endpoints[0])
    except TimeoutError:
        raise Unanswered from None


def call(settings: "Settings", path: str, request: bytes) -> bytes | None:
    """Call a unary method on the first endpoint, and return the serialized reply.

    Returns None on any error or anything unusual. The caller then falls back to the full client, which can
    fail over and report errors properly. Raises `Unanswered`.
    """
    try:
        with closing(connect_to_first(settings)) as connection:
            return connection.unary(path, request)
    except (OSError, ValueError):
        return None
