"""Makes gRPC calls over one blocking socket, for the *fast start*: a command's first attempt, which does not
load Trio. If anything goes wrong, the *full client*, the library's Trio client, takes over."""

import time
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Final

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from clientctl.cli.fast_start.dialling import dial
from clientctl.cli.settings import Settings
from raftd.shared.http2.client import ClientConnection, Ended
from raftd.shared.http2.events import Received
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.frames import ErrorCode
from raftd.shared.http2.grpc import request_block
from raftd.shared.limits import REPLY_BYTES_MAX
from raftd.shared.metadata import HAS_OTHER_ENDPOINTS

FAST_START_CALL_S: Final = 0.5
"""Timeout of each round trip. After it, the full client takes over, with retries and failover."""
_WAIT_S_MAX: Final = 1e6
"""A socket refuses a timeout that is much longer."""
_READ_BYTES: Final = 256 * 1024


class CallFailed(OSError):
    """The server has ended a call without a reply."""

    def __init__(self, ended: Ended) -> None:
        super().__init__(ended.text)
        self.ended = ended


class BlockingConnection:
    """A connection to the first of `endpoints` that answers. It carries one call after another. Methods raise
    OSError, including on timeout.

    The constructor also raises ValueError for settings that the full client must handle, or refuse.
    """

    def __init__(self, settings: Settings, endpoints: Sequence[str]) -> None:
        self.metadata = {HAS_OTHER_ENDPOINTS: "true"} if len(endpoints) > 1 else {}
        """Sent with each call."""
        self._scheme = "https" if settings.tls else "http"
        self._default_timeout_s = min(FAST_START_CALL_S, settings.dial_timeout, settings.timeout)
        self._deadline = 0.0
        self._http2 = ClientConnection(REPLY_BYTES_MAX)
        self._stream: Stream | None = None
        self._messages: deque[bytes] = deque()
        self._ended: Ended | None = None
        self._address, self._socket = dial(
            settings, endpoints, self._http2.data_to_send(), self._default_timeout_s
        )

    def close(self) -> None:
        self._socket.close()

    def call(
        self, method: MethodDescriptor, request: Message, metadata: Mapping[str, str], timeout_s: float = 0
    ) -> Any:
        """Send one request, and return the first reply. `timeout_s` is as in `set_timeout`."""
        self.begin(method, metadata)
        self.set_timeout(timeout_s)
        self.send(request, is_last=True)
        return self.receive()

    def begin(self, method: MethodDescriptor, metadata: Mapping[str, str]) -> None:
        """Begin a call, and cancel the previous call unless it has ended."""
        if self._stream is not None:
            self._http2.reset(self._stream, ErrorCode.CANCEL)
        self._messages.clear()
        self._ended = None
        self._reply_type = GetMessageClass(method.output_type)
        path = f"/{method.containing_service.full_name}/{method.name}"
        pairs = {**self.metadata, **metadata}
        self._stream = self._http2.open(request_block(path, self._address, self._scheme, pairs.items()))

    def set_timeout(self, seconds: float = 0) -> float:
        """Set the timeout of the next round trip, and return it. 0 selects the default, FAST_START_CALL_S at
        most."""
        seconds = seconds or self._default_timeout_s
        self._deadline = time.monotonic() + seconds
        return seconds

    def send(self, message: Message, *, is_last: bool = False) -> None:
        assert self._stream is not None
        self._http2.send(self._stream, message.SerializeToString())
        if is_last:
            self._http2.end(self._stream)
        self._flush()

    def receive(self) -> Any:
        """Return the call's next message."""
        assert self._stream is not None
        while not self._messages:
            if self._ended is not None and self._ended.code:
                raise CallFailed(self._ended)
            self._socket.settimeout(self._remaining_s())
            is_open = self._stream.id in self._http2.streams and not self._http2.is_over
            if not (is_open and (data := self._socket.recv(_READ_BYTES))):
                raise ConnectionError("the connection was lost")
            for event in self._http2.receive(data):
                if isinstance(event, Received) and event.stream is self._stream:
                    self._messages += event.messages
                elif isinstance(event, Ended) and event.stream is self._stream:
                    self._ended = event
            self._flush()
        try:
            return self._reply_type.FromString(self._messages.popleft())
        except DecodeError:
            raise ConnectionError("the reply cannot be decoded") from None

    def _flush(self) -> None:
        if data := self._http2.data_to_send():
            self._socket.settimeout(self._remaining_s())
            self._socket.sendall(data)

    def _remaining_s(self) -> float:
        if (left_s := self._deadline - time.monotonic()) <= 0:
            raise TimeoutError  # a timeout of 0 would make the socket non-blocking
        return min(left_s, _WAIT_S_MAX)
