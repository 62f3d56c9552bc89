"""HTTP/2's rules for what a client sends (RFC 9113), in the order of h2spec's sections."""

import pytest

from raftd.shared.http2 import frames
from raftd.shared.http2.chunks import Chunks
from raftd.shared.http2.connection import FRAME_BYTES, PONG_HELD_BYTES
from raftd.shared.http2.events import Broken, Received, Reset
from raftd.shared.http2.frames import ErrorCode, Setting
from raftd.shared.http2.header_blocks import encoded
from raftd.shared.http2.server import BANDWIDTH_PING, Requested
from tests.unit.http2 import wire
from tests.unit.http2.wire import ENDED, REQUEST, data, failure, headers, message, resets, sent, server

PING = frames.frame(frames.PING, 0, 0, b"12345678")
RST = frames.frame(frames.RST_STREAM, 0, 1, frames.number(ErrorCode.CANCEL))
PSEUDO = ((b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/a/b"))
GRPC = (b"content-type", b"application/grpc")


def priority(on: int, weight: bytes = b"\x10") -> bytes:
    return frames.number(on) + weight


def window(stream: int, more: int) -> bytes:
    return frames.frame(frames.WINDOW_UPDATE, 0, stream, frames.number(more))


def setting(name: int, value: int) -> bytes:
    return frames.frame(frames.SETTINGS, 0, 0, name.to_bytes(2, "big") + frames.number(value))


def is_well(connection) -> bool:
    """The connection still answers."""
    sent(connection)
    connection.receive(PING)
    return [(frame.kind, frame.payload) for frame in sent(connection)] == [(frames.PING, b"12345678")]


ENDS_CONNECTION = {
    "4.2 a frame over the maximum": (data(bytes(FRAME_BYTES + 1)), ErrorCode.FRAME_SIZE_ERROR),
    "4.3 a header block that cannot be decoded": (headers(block=b"\xff\xff"), ErrorCode.COMPRESSION_ERROR),
    "4.3 PRIORITY inside a header block": (
        headers(flags=0) + frames.frame(frames.PRIORITY, 0, 1, priority(0)),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "4.3 HEADERS of another stream inside a header block": (
        headers(flags=0) + headers(3),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "5.1 idle: DATA": (data(b""), ErrorCode.PROTOCOL_ERROR),
    "5.1 idle: RST_STREAM": (RST, ErrorCode.PROTOCOL_ERROR),
    "5.1 idle: WINDOW_UPDATE": (window(1, 100), ErrorCode.PROTOCOL_ERROR),
    "5.1 idle: CONTINUATION": (
        frames.frame(frames.CONTINUATION, frames.END_HEADERS, 1, REQUEST),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "5.1 closed by both: HEADERS": (
        headers(flags=ENDED) + RST + headers(flags=ENDED),
        ErrorCode.STREAM_CLOSED,
    ),
    "5.1 closed: HEADERS that do not end it": (
        headers(flags=ENDED) + RST + headers(),
        ErrorCode.STREAM_CLOSED,
    ),
    "5.1 closed: CONTINUATION": (
        headers(flags=ENDED) + RST + frames.frame(frames.CONTINUATION, frames.END_HEADERS, 1, REQUEST),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "5.1.1 an even stream": (headers(2, ENDED), ErrorCode.PROTOCOL_ERROR),
    "5.1.1 a stream below the last": (
        headers(5, ENDED) + headers(3, ENDED),
        ErrorCode.STREAM_CLOSED,
    ),
    "5.3.1 HEADERS that depend on themselves": (
        headers(flags=ENDED | frames.WITH_PRIORITY, block=priority(1) + REQUEST),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "5.3.1 PRIORITY of an idle stream that depends on itself": (
        frames.frame(frames.PRIORITY, 0, 1, priority(1)),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.1 DATA on stream 0": (data(b"", 0), ErrorCode.PROTOCOL_ERROR),
    "6.1 DATA with more padding than payload": (
        headers() + data(b"\x05test", flags=frames.PADDED),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.1 DATA that lack the length of their padding": (
        headers() + data(b"", flags=frames.PADDED),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.2 HEADERS on stream 0": (headers(0, ENDED), ErrorCode.PROTOCOL_ERROR),
    "6.2 HEADERS with more padding than payload": (
        headers(flags=ENDED | frames.PADDED, block=bytes((len(REQUEST) + 1,)) + REQUEST),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.2 HEADERS too short for their priority": (
        headers(flags=ENDED | frames.WITH_PRIORITY, block=bytes(4)),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "6.3 PRIORITY on stream 0": (frames.frame(frames.PRIORITY, 0, 0, priority(1)), ErrorCode.PROTOCOL_ERROR),
    "6.3 PRIORITY of an idle stream, of wrong size": (
        frames.frame(frames.PRIORITY, 0, 1, bytes(4)),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "6.4 RST_STREAM on stream 0": (
        frames.frame(frames.RST_STREAM, 0, 0, bytes(4)),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.4 RST_STREAM of wrong size": (
        headers() + frames.frame(frames.RST_STREAM, 0, 1, bytes(3)),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "6.5 SETTINGS with ACK and payload": (
        frames.frame(frames.SETTINGS, frames.ACK, 0, bytes(6)),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "6.5 SETTINGS on a stream": (frames.frame(frames.SETTINGS, 0, 1), ErrorCode.PROTOCOL_ERROR),
    "6.5 SETTINGS of wrong size": (frames.frame(frames.SETTINGS, 0, 0, bytes(3)), ErrorCode.FRAME_SIZE_ERROR),
    "6.5.2 ENABLE_PUSH is neither 0 nor 1": (setting(Setting.ENABLE_PUSH, 2), ErrorCode.PROTOCOL_ERROR),
    "6.5.2 INITIAL_WINDOW_SIZE over the maximum": (
        setting(Setting.INITIAL_WINDOW_SIZE, 2**31),
        ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "6.5.2 MAX_FRAME_SIZE below the minimum": (
        setting(Setting.MAX_FRAME_SIZE, 16383),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.5.2 MAX_FRAME_SIZE over the maximum": (
        setting(Setting.MAX_FRAME_SIZE, 2**24),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.6 PUSH_PROMISE by a client": (
        headers() + frames.frame(frames.PUSH_PROMISE, frames.END_HEADERS, 1, frames.number(2) + REQUEST),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.7 PING on a stream": (frames.frame(frames.PING, 0, 1, bytes(8)), ErrorCode.PROTOCOL_ERROR),
    "6.7 PING of wrong size": (frames.frame(frames.PING, 0, 0, bytes(6)), ErrorCode.FRAME_SIZE_ERROR),
    "6.8 GOAWAY on a stream": (frames.frame(frames.GOAWAY, 0, 1, bytes(8)), ErrorCode.PROTOCOL_ERROR),
    "6.8 GOAWAY of wrong size": (frames.frame(frames.GOAWAY, 0, 0, bytes(7)), ErrorCode.FRAME_SIZE_ERROR),
    "6.9 WINDOW_UPDATE of 0": (window(0, 0), ErrorCode.PROTOCOL_ERROR),
    "6.9 WINDOW_UPDATE of wrong size": (
        frames.frame(frames.WINDOW_UPDATE, 0, 0, bytes(3)),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "6.9.1 the connection's window over the maximum": (
        window(0, 2**31 - 1) * 2,
        ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "6.9.2 a setting lifts a stream's window over the maximum": (
        headers() + window(1, 2**31 - 1 - 65535) + setting(Setting.INITIAL_WINDOW_SIZE, 65536),
        ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "6.10 CONTINUATION after the end of the block": (
        headers() + frames.frame(frames.CONTINUATION, frames.END_HEADERS, 1, REQUEST),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.10 CONTINUATION on stream 0": (
        headers(flags=0) + frames.frame(frames.CONTINUATION, frames.END_HEADERS, 0, REQUEST),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.10 DATA inside a header block": (headers(flags=0) + data(b""), ErrorCode.PROTOCOL_ERROR),
}


@pytest.mark.parametrize(("received", "code"), ENDS_CONNECTION.values(), ids=ENDS_CONNECTION)
def test_connection_ends(received: bytes, code: ErrorCode) -> None:
    assert failure(server(), received) == code


@pytest.mark.parametrize(
    ("received", "code"),
    [
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", ErrorCode.PROTOCOL_ERROR),
        (frames.PREFACE[:-1] + b"\r", ErrorCode.PROTOCOL_ERROR),
        (frames.PREFACE + PING, ErrorCode.PROTOCOL_ERROR),
        (frames.PREFACE + frames.frame(frames.SETTINGS, frames.ACK, 0), ErrorCode.PROTOCOL_ERROR),
        (frames.PREFACE + headers(), ErrorCode.PROTOCOL_ERROR),
    ],
    ids=["other protocol", "last byte wrong", "PING first", "acknowledgement first", "HEADERS first"],
)
def test_connection_ends_without_preface_and_settings(received: bytes, code: ErrorCode) -> None:
    """3.4"""
    assert failure(wire.ServerConnection(1000, 10), received) == code


def test_last_stream_of_goaway_never_grows() -> None:
    """6.8: a stream that was refused was not looked at."""
    connection = server()
    connection.receive(headers())
    connection.take_no_more()
    connection.receive(headers(3))
    assert resets(connection) == [(3, ErrorCode.REFUSED_STREAM)]
    connection.receive(data(b"", 0))
    assert sent(connection)[-1].payload[:4] == frames.number(1)


RESETS_STREAM = {
    "5.1 half closed: DATA": (headers(flags=ENDED) + data(b"test"), ErrorCode.STREAM_CLOSED),
    "5.1 half closed: HEADERS": (headers(flags=ENDED) + headers(flags=ENDED), ErrorCode.STREAM_CLOSED),
    "5.3.1 PRIORITY that depends on itself": (
        headers() + frames.frame(frames.PRIORITY, 0, 1, priority(1)),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "6.3 PRIORITY of wrong size": (
        headers() + frames.frame(frames.PRIORITY, 0, 1, bytes(4)),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "6.9 WINDOW_UPDATE of 0": (headers() + window(1, 0), ErrorCode.PROTOCOL_ERROR),
    "6.9.1 window over the maximum": (headers() + window(1, 2**31 - 1) * 2, ErrorCode.FLOW_CONTROL_ERROR),
    "6.9.1 more DATA than the window": (
        headers() + data(message(bytes(9995))) * 105,
        ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "8.1 second HEADERS do not end the stream": (
        headers() + headers(block=encoded(((b"a", b"b"),))),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "8.1.2.1 a pseudo-header in the trailers": (
        headers() + headers(flags=ENDED, block=encoded(((b":method", b"POST"), (b"a", b"b")))),
        ErrorCode.PROTOCOL_ERROR,
    ),
}


@pytest.mark.parametrize(("received", "code"), RESETS_STREAM.values(), ids=RESETS_STREAM)
def test_stream_ends(received: bytes, code: ErrorCode) -> None:
    connection = server()
    events = connection.receive(received)
    assert [event.code for event in events if type(event) is Reset] == [code]
    assert resets(connection) == [(1, code)]
    assert not connection.streams
    assert is_well(connection)


MALFORMED = {
    "8.1.2 upper case": (*PSEUDO, GRPC, (b"X-TEST", b"ok")),
    "8.1.2.1 unknown pseudo-header": (*PSEUDO, (b":test", b"ok"), GRPC),
    "8.1.2.1 pseudo-header of responses": (*PSEUDO, (b":status", b"200"), GRPC),
    "8.1.2.1 pseudo-header after others": (*PSEUDO[:2], GRPC, PSEUDO[2]),
    "8.1.2.2 connection": (*PSEUDO, GRPC, (b"connection", b"keep-alive")),
    "8.1.2.2 te": (*PSEUDO, GRPC, (b"te", b"trailers, deflate")),
    "8.1.2.3 empty :path": (*PSEUDO[:2], (b":path", b""), GRPC),
    "8.1.2.3 no :method": (*PSEUDO[1:], GRPC),
    "8.1.2.3 no :scheme": (PSEUDO[0], PSEUDO[2], GRPC),
    "8.1.2.3 no :path": (*PSEUDO[:2], GRPC),
    "8.1.2.3 :method twice": (PSEUDO[0], *PSEUDO, GRPC),
    "8.1.2.3 :scheme twice": (PSEUDO[1], *PSEUDO, GRPC),
    "8.1.2.3 :path twice": (PSEUDO[2], *PSEUDO, GRPC),
    "8.2.1 empty name": (*PSEUDO, GRPC, (b"", b"ok")),
    "8.2.1 colon in a name": (*PSEUDO, GRPC, (b"a:b", b"ok")),
    "8.2.1 space in a name": (*PSEUDO, GRPC, (b"a b", b"ok")),
    "8.2.1 line break in a value": (*PSEUDO, GRPC, (b"a", b"b\r\nc: d")),
    "8.2.1 zero in a value": (*PSEUDO, GRPC, (b"a", b"b\0")),
}


@pytest.mark.parametrize("fields", MALFORMED.values(), ids=MALFORMED)
def test_malformed_request_resets_stream(fields) -> None:
    connection = server()
    for stream in (1, 3):  # once decoded, once known
        assert connection.receive(headers(stream, ENDED, encoded(fields))) == []
        assert resets(connection) == [(stream, ErrorCode.PROTOCOL_ERROR)]
    assert is_well(connection)


IGNORED = {
    "4.1 a frame of unknown kind": frames.frame(0x16, 0xFF, 0, b"ignored"),
    "4.1 a frame of unknown kind on an idle stream": frames.frame(0x16, 0, 7, b"ignored"),
    "4.1 undefined flags": frames.frame(frames.PING, 0x16, 0, b"ignored!"),
    "4.1 the reserved bit of the stream": frames.frame(frames.PING, 0, 2**31, b"ignored!"),
    "5.1 closed: DATA": headers(flags=ENDED) + RST + data(b"test"),
    "5.1 closed: WINDOW_UPDATE": headers(flags=ENDED) + RST + window(1, 1),
    "5.1 closed: RST_STREAM": headers(flags=ENDED) + RST * 2,
    "5.1 closed: PRIORITY": headers(flags=ENDED) + RST + frames.frame(frames.PRIORITY, 0, 1, priority(0)),
    "5.1 closed: trailers": headers() + RST + headers(flags=ENDED, block=encoded(((b"a", b"b"),))),
    "5.3 PRIORITY of an idle stream": frames.frame(frames.PRIORITY, 0, 9, priority(7)),
    "6.5.2 an unknown setting": setting(0xFF, 1),
    "6.5 an empty SETTINGS": frames.frame(frames.SETTINGS, 0, 0),
    "6.7 PING with ACK": frames.frame(frames.PING, frames.ACK, 0, bytes(8)),
    "6.8 GOAWAY": frames.frame(frames.GOAWAY, 0, 0, bytes(8) + b"text"),
}


@pytest.mark.parametrize("received", IGNORED.values(), ids=IGNORED)
def test_connection_survives(received: bytes) -> None:
    connection = server()
    assert not any(type(event) is Broken for event in connection.receive(received))
    assert is_well(connection)
    assert type(connection.receive(headers(11))[0]) is Requested


def test_pings_and_settings_are_acknowledged() -> None:
    connection = server()
    connection.receive(PING + wire.SETTINGS)
    assert sent(connection) == [
        (frames.PING, frames.ACK, 0, b"12345678"),
        (frames.SETTINGS, frames.ACK, 0, b""),
    ]


def pongs(connection):
    return [frame.payload for frame in sent(connection) if frame.kind == frames.PING]


def test_a_ping_for_the_bandwidth_is_answered_when_much_is_sent() -> None:
    connection, ping = server(), frames.frame(frames.PING, 0, 0, BANDWIDTH_PING)
    connection.receive(ping + headers(1, flags=ENDED) + headers(3, flags=ENDED))
    connection.reply(connection.streams[1], b"small")
    assert pongs(connection) == []
    connection.reply(connection.streams[3], bytes(PONG_HELD_BYTES))
    assert pongs(connection) == [BANDWIDTH_PING]
    connection.receive(ping)
    assert pongs(connection) == [BANDWIDTH_PING], "after a large reply the client's window may have to grow"


def test_a_ping_that_is_held_back_holds_up_no_other() -> None:
    connection = server()
    connection.receive(frames.frame(frames.PING, 0, 0, BANDWIDTH_PING) + PING)
    assert pongs(connection) == [BANDWIDTH_PING, b"12345678"]


def test_request_takes_every_form() -> None:
    """Padding, a priority, and CONTINUATION, one of them empty."""
    connection = server()
    block = b"\x03" + priority(7) + REQUEST[:10] + bytes(3)
    flags = frames.PADDED | frames.WITH_PRIORITY | frames.END_STREAM
    (event, last) = connection.receive(
        headers(flags=flags, block=block)
        + frames.frame(frames.CONTINUATION, 0, 1, b"")
        + frames.frame(frames.CONTINUATION, 0, 1, REQUEST[10:30])
        + frames.frame(frames.CONTINUATION, frames.END_HEADERS, 1, REQUEST[30:])
    )
    assert event.request.path == "/test.Service/Method"
    assert (type(last), last.stream, last.messages, last.ended) == (Received, event.stream, [], True)


def test_trailers_end_a_request() -> None:
    connection = server()
    events = connection.receive(
        headers() + data(message(b"a")) + headers(flags=ENDED, block=encoded(((b"a", b"b"),)))
    )
    stream = events[0].stream
    assert [(it.stream, it.messages, it.ended) for it in events[1:]] == [
        (stream, [b"a"], False),
        (stream, [], True),
    ]


def test_streams_over_the_maximum_are_refused() -> None:
    """5.1.2"""
    connection = server(streams_max=2)
    assert len(connection.receive(headers(1) + headers(3) + headers(5) + headers(7))) == 2
    assert resets(connection) == [(5, ErrorCode.REFUSED_STREAM), (7, ErrorCode.REFUSED_STREAM)]
    connection.receive(RST)
    assert len(connection.receive(headers(9))) == 1


def test_content_length_is_not_compared() -> None:
    """8.1.2.6 wants it, but a gRPC message says its length itself."""
    block = REQUEST + encoded(((b"content-length", b"1"),))
    assert len(server().receive(headers(block=block) + data(message(b"abc"), flags=frames.END_STREAM))) == 2


@pytest.mark.parametrize("order", [1, -1])
def test_settings_are_acknowledged_before_what_they_allow_and_it_obeys_them_all(order: int) -> None:
    """grpcio holds data against the settings that were acknowledged, and drops the stream otherwise."""
    connection = server()
    narrow = setting(Setting.INITIAL_WINDOW_SIZE, 0) + setting(Setting.MAX_FRAME_SIZE, 1 << 20)
    connection.receive(narrow + headers(flags=ENDED))
    connection.reply(connection.streams[1], bytes(20_000))
    sent(connection)
    values = [(Setting.INITIAL_WINDOW_SIZE, 65_535), (Setting.MAX_FRAME_SIZE, frames.FRAME_BYTES_MIN)]
    payload = b"".join(name.to_bytes(2, "big") + frames.number(value) for name, value in values[::order])
    connection.receive(frames.frame(frames.SETTINGS, 0, 0, payload))
    kinds = [frame.kind for frame in sent(connection)]
    assert kinds == [frames.SETTINGS, frames.DATA, frames.DATA, frames.HEADERS]


def test_reply_waits_for_windows() -> None:
    """6.9.1 and 6.9.2: windows of a byte, of nothing, and below."""
    connection = server()
    connection.receive(setting(Setting.INITIAL_WINDOW_SIZE, 3) + headers(flags=ENDED))
    sent(connection)
    connection.reply(connection.streams[1], b"abcdef")
    reply = message(b"abcdef")
    assert [frame.payload for frame in sent(connection)][1:] == [reply[:3]]
    connection.receive(setting(Setting.INITIAL_WINDOW_SIZE, 1))
    connection.receive(window(1, 2))
    assert [frame for frame in sent(connection) if frame.kind == frames.DATA] == []
    connection.receive(window(1, 1))
    assert [frame.payload for frame in sent(connection)] == [reply[3:4]]
    connection.receive(setting(Setting.INITIAL_WINDOW_SIZE, 100))
    rest = [frame for frame in sent(connection) if frame.kind != frames.SETTINGS]
    assert [frame.kind for frame in rest] == [frames.DATA, frames.HEADERS]
    assert rest[0].payload == reply[4:]
    assert rest[1].flags == ENDED
    assert not connection.streams


@pytest.mark.parametrize("size", [1, 100_000], ids=["within the window", "beyond it"])
def test_no_data_frame_is_empty(size: int) -> None:
    connection = server()
    [requested] = connection.receive(headers())
    connection.send(requested.stream, Chunks([b"", bytes(size), b"", b"x", b""]))
    for number in (0, 1):
        connection.receive(frames.frame(frames.WINDOW_UPDATE, 0, number, frames.number(size)))
    sizes = [len(frame.payload) for frame in sent(connection) if frame.kind == frames.DATA]
    assert all(sizes)
    assert sum(sizes) == 5 + size + 1


def test_a_client_that_uses_the_announced_window_gets_no_early_updates() -> None:
    connection = server()
    part, body = 16_384, message(bytes(100_000))
    for stream in (1, 3):
        connection.receive(headers(stream))
        wire = [data(body[at : at + part], stream) for at in range(0, len(body) - part, part)]
        for piece in [b"".join(wire)] if stream == 1 else wire:
            connection.receive(piece)
    assert sent(connection) == []
