"""The events that `receive` of a connection returns."""

from typing import Any, NamedTuple

from raftd.shared.errors import Status
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.frames import ErrorCode


class Received:
    """Messages of a stream, and True if they are the last. Each is bytes, or `Chunks` on a stream that keeps
    them."""

    __slots__ = ("ended", "messages", "stream")

    def __init__(self, stream: Stream, messages: list[Any], ended: bool) -> None:
        self.stream = stream
        self.messages = messages
        self.ended = ended


class Refused(NamedTuple):
    """Data of a stream are not taken, for this reason."""

    stream: Stream
    status: Status


class Reset(NamedTuple):
    """The other side has ended a stream."""

    stream: Stream
    code: int


class Writable(NamedTuple):
    """More of what waited on this stream could be sent."""

    stream: Stream


class Ponged(NamedTuple):
    """The other side has answered a ping: all that was sent before it has arrived."""


class GoingAway(NamedTuple):
    """The other side takes no new streams, and has not looked at those above the last one."""

    last_stream: int
    code: int
    text: str


class Broken(NamedTuple):
    """The connection is over, because of what the other side has sent."""

    code: ErrorCode
    text: str
