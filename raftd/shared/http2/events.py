"""The events that a connection's `receive` returns."""

from typing import Any, NamedTuple

from raftd.shared.errors import Status
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.frames import ErrorCode


class Received:
    """Messages of a stream; `ended` is True if they are the last. Each is bytes, or `Chunks` on a stream with
    `as_chunks`."""

    __slots__ = ("ended", "messages", "stream")

    def __init__(self, stream: Stream, messages: list[Any], ended: bool) -> None:
        self.stream = stream
        self.messages = messages
        self.ended = ended


class Refused(NamedTuple):
    """A stream's data was rejected, with this status."""

    stream: Stream
    status: Status


class Reset(NamedTuple):
    """A stream was reset."""

    stream: Stream
    code: int


class Writable(NamedTuple):
    """Some of the data queued on this stream has been sent."""

    stream: Stream


class Ponged(NamedTuple):
    """The other side has acknowledged a ping, so everything sent before it has arrived."""


class GoingAway(NamedTuple):
    """The other side accepts no new streams, and has not processed those above `last_stream`."""

    last_stream: int
    code: int
    text: str


class Broken(NamedTuple):
    """The connection has ended because the other side violated the protocol."""

    code: ErrorCode
    text: str
