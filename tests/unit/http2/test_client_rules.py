"""Valid and invalid server responses, and the events that the caller gets for them."""

import pytest

from raftd.shared.errors import (
    INTERNAL,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    UNKNOWN,
)
from raftd.shared.http2 import frames
from raftd.shared.http2.client import Ended, meaning_of_reset
from raftd.shared.http2.events import GoingAway, Received, Refused, Reset
from raftd.shared.http2.frames import ErrorCode, Setting
from raftd.shared.http2.grpc import OK_TRAILERS_BLOCK as TRAILERS
from raftd.shared.http2.grpc import refusal
from raftd.shared.http2.header_blocks import encoded
from tests.unit.http2.wire import (
    ENDED,
    REQUEST,
    RESPONSE,
    client,
    data,
    failure,
    headers,
    message,
    resets,
    sent,
)

HEAD = headers(block=RESPONSE)
END = headers(flags=ENDED, block=TRAILERS)


def called(has_ended: bool = True):
    connection = client()
    stream = connection.open(REQUEST)
    if has_ended:
        connection.end(stream)
    sent(connection)
    return connection, stream


def status(code: bytes, *fields: tuple[bytes, bytes]) -> bytes:
    return encoded(((b":status", code), *fields))


@pytest.mark.parametrize(
    ("received", "code"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", ErrorCode.PROTOCOL_ERROR),
        (frames.frame(frames.PING, 0, 0, bytes(8)), ErrorCode.PROTOCOL_ERROR),
    ],
)
def test_first_frame_brings_settings(received: bytes, code: ErrorCode) -> None:
    connection, _ = called()
    connection.is_handshake_done = False
    assert failure(connection, received) == code


@pytest.mark.parametrize(
    "received",
    [
        headers(3, block=RESPONSE),
        headers(2, block=RESPONSE),
        headers(0, block=RESPONSE),
        data(b"", 3),
        frames.frame(frames.RST_STREAM, 0, 3, bytes(4)),
        frames.frame(frames.PUSH_PROMISE, frames.END_HEADERS, 1, frames.number(2) + REQUEST),
    ],
    ids=[
        "idle stream",
        "own stream",
        "stream 0",
        "DATA of an idle stream",
        "reset of an idle stream",
        "push",
    ],
)
def test_connection_ends(received: bytes) -> None:
    connection, _ = called()
    assert failure(connection, received) == ErrorCode.PROTOCOL_ERROR


def test_goaway_names_no_stream_of_the_client() -> None:
    connection, _ = called()
    connection.receive(data(b"", 0))
    assert sent(connection)[-1].payload[:4] == bytes(4)


@pytest.mark.parametrize(
    "received",
    [
        HEAD + HEAD,
        data(message(b"a")) + HEAD,
        data(message(b"a")) + END,
        headers(block=encoded(((b"a", b"b"),))),
    ],
    ids=["headers twice", "DATA before headers", "DATA before trailers", "headers without status"],
)
def test_malformed_answer_resets_stream(received: bytes) -> None:
    connection, stream = called()
    assert connection.receive(received)[-1] == Reset(stream, ErrorCode.PROTOCOL_ERROR)
    assert resets(connection) == [(1, ErrorCode.PROTOCOL_ERROR)]
    assert not connection.is_over


NOT_FOUND = refusal(5, "nö: 100 %", {"a": "b"})
ENDS = {
    "trailers-only": (headers(flags=ENDED, block=NOT_FOUND), 5, "nö: 100 %"),
    "405": (headers(flags=ENDED, block=status(b"405")), UNKNOWN, "HTTP status 405"),
    "415": (headers(flags=ENDED, block=status(b"415")), UNKNOWN, "HTTP status 415"),
    "404 with a body": (headers(block=status(b"404")) + data(b"no"), UNIMPLEMENTED, "HTTP status 404"),
    "503": (headers(flags=ENDED, block=status(b"503")), UNAVAILABLE, "HTTP status 503"),
    "a page": (headers(block=status(b"200", (b"content-type", b"text/html"))), UNKNOWN, "text/html"),
    "no trailers": (HEAD + data(message(b"a"), flags=frames.END_STREAM), UNKNOWN, "not send a status"),
    "no status": (HEAD + headers(flags=ENDED, block=encoded(((b"a", b"b"),))), UNKNOWN, "not send a status"),
    "half a message": (HEAD + data(message(b"abc")[:-1]) + END, INTERNAL, "incomplete"),
    "after 103": (headers(block=status(b"103")) + HEAD + END, 0, ""),
}


@pytest.mark.parametrize("has_ended", [True, False])
@pytest.mark.parametrize(("received", "code", "text"), ENDS.values(), ids=ENDS)
def test_call_ends(received: bytes, code: int, text: str, has_ended: bool) -> None:
    connection, stream = called(has_ended)
    last = connection.receive(received)[-1]
    assert type(last) is Ended
    assert (last.stream, last.code) == (stream, code)
    assert text in last.text
    assert not connection.streams
    assert not connection.is_over


def test_refused_message_is_the_last_event() -> None:
    connection, stream = called()
    events = connection.receive(HEAD + data(b"\0" + bytes((255,)) * 4) + data(b"", flags=frames.END_STREAM))
    assert [type(event) for event in events] == [Refused]
    assert events[0].status.code == RESOURCE_EXHAUSTED
    assert resets(connection) == [(stream.id, ErrorCode.CANCEL)]


def test_goaway_and_resets_are_reported() -> None:
    connection, stream = called()
    goodbye = frames.frame(frames.GOAWAY, 0, 0, frames.number(1) + bytes(4) + b"bye")
    reset = frames.frame(frames.RST_STREAM, 0, 1, frames.number(ErrorCode.REFUSED_STREAM))
    assert connection.receive(goodbye + reset) == [
        GoingAway(1, 0, "bye"),
        Reset(stream, ErrorCode.REFUSED_STREAM),
    ]
    assert meaning_of_reset(ErrorCode.REFUSED_STREAM)[0] == UNAVAILABLE
    assert meaning_of_reset(ErrorCode.INADEQUATE_SECURITY)[0] == PERMISSION_DENIED
    assert meaning_of_reset(99)[0] == INTERNAL


def test_stream_capacity_follows_the_setting() -> None:
    connection, stream = called()
    assert connection.can_open_stream
    connection.receive(frames.settings({Setting.MAX_CONCURRENT_STREAMS: 1}))
    assert not connection.can_open_stream
    first = connection.receive(HEAD + data(message(b"a")) + END)[0]
    assert (type(first), first.stream, first.messages, first.ended) == (Received, stream, [b"a"], False)
    assert connection.can_open_stream
