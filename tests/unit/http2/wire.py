"""Frames as the other side of a connection writes and reads them."""

from typing import Any, NamedTuple

from raftd.shared.http2 import frames
from raftd.shared.http2.client import ClientConnection
from raftd.shared.http2.events import Broken
from raftd.shared.http2.frames import ErrorCode
from raftd.shared.http2.grpc import message_prefix, request_block
from raftd.shared.http2.header_blocks import encoded
from raftd.shared.http2.server import ServerConnection

MESSAGE_BYTES_MAX = 4 * 1024 * 1024
STREAMS_MAX = 100
REQUEST = request_block("/test.Service/Method", "localhost", "http", ())
RESPONSE = encoded(((b":status", b"200"), (b"content-type", b"application/grpc")))
SETTINGS = frames.settings({})
ENDED = frames.END_HEADERS | frames.END_STREAM


class Frame(NamedTuple):
    kind: int
    flags: int
    stream: int
    payload: bytes

    @property
    def number(self) -> int:
        """What RST_STREAM and WINDOW_UPDATE say."""
        return int.from_bytes(self.payload, "big")


def split(data: bytes) -> list[Frame]:
    found = []
    while data:
        size = int.from_bytes(data[:3], "big")
        assert len(data) >= 9 + size, "a frame is cut off"
        found.append(Frame(data[3], data[4], int.from_bytes(data[5:9], "big"), data[9 : 9 + size]))
        data = data[9 + size :]
    return found


def sent_bytes(connection: Any) -> bytes:
    """Take what the connection wants to send."""
    return connection.data_to_send()


def sent(connection: Any) -> list[Frame]:
    return split(sent_bytes(connection))


def headers(stream: int = 1, flags: int = frames.END_HEADERS, block: bytes = REQUEST) -> bytes:
    return frames.frame(frames.HEADERS, flags, stream, block)


def data(payload: bytes, stream: int = 1, flags: int = 0) -> bytes:
    return frames.frame(frames.DATA, flags, stream, payload)


def message(content: bytes, is_compressed: bool = False) -> bytes:
    return bytes((is_compressed,)) + message_prefix(content)[1:] + content


def server(**values: int) -> ServerConnection:
    """A server that has completed the handshake, and has sent its settings."""
    limits = {"message_bytes_max": MESSAGE_BYTES_MAX, "streams_max": STREAMS_MAX} | values
    connection = ServerConnection(**limits)
    assert connection.receive(frames.PREFACE + SETTINGS) == []
    sent(connection)
    return connection


def client() -> ClientConnection:
    """A client that has completed the handshake, and has sent its preface and settings."""
    connection = ClientConnection(MESSAGE_BYTES_MAX)
    assert connection.receive(SETTINGS) == []
    connection.data_to_send()
    return connection


def failure(connection: Any, data: bytes) -> ErrorCode:
    """The code with which the connection ends over these bytes."""
    broken = connection.receive(data)[-1]
    assert type(broken) is Broken
    goodbye = sent(connection)[-1]
    assert goodbye.kind == frames.GOAWAY
    assert int.from_bytes(goodbye.payload[4:8], "big") == broken.code
    assert connection.is_over
    assert connection.receive(SETTINGS) == []
    return broken.code


def resets(connection: Any) -> list[tuple[int, int]]:
    """Take what the connection sends; return the streams it resets, and why."""
    return [(frame.stream, frame.number) for frame in sent(connection) if frame.kind == frames.RST_STREAM]
