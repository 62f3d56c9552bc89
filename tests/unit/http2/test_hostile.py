"""Hostile or broken clients: each attack hits a named limit and ends with a clear error."""

import zlib

import pytest

from raftd.shared.errors import RESOURCE_EXHAUSTED
from raftd.shared.http2 import connection as core
from raftd.shared.http2 import frames
from raftd.shared.http2.events import Received, Refused
from raftd.shared.http2.frames import ErrorCode, Setting
from tests.unit.http2.wire import (
    ENDED,
    MESSAGE_BYTES_MAX,
    REQUEST,
    SETTINGS,
    data,
    failure,
    headers,
    message,
    sent,
    server,
)

CANCEL = frames.number(ErrorCode.CANCEL)
FLOODS = {
    "SETTINGS": SETTINGS,
    "PING": frames.frame(frames.PING, 0, 0, bytes(8)),
    "PRIORITY": frames.frame(frames.PRIORITY, 0, 9, bytes(5)),
    "WINDOW_UPDATE": frames.frame(frames.WINDOW_UPDATE, 0, 0, frames.number(1)),
    "unknown": frames.frame(0xBE, 0, 0),
    "empty DATA": data(b""),
    "padding": data(b"\x09" + bytes(9), flags=frames.PADDED),
    "empty DATA of a closed stream": data(b"", 3),
    "trailers of a closed stream": headers(3, ENDED, b""),
}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("frame", FLOODS.values(), ids=FLOODS)
def test_floods_exceed_the_rate_limit(frame: bytes) -> None:
    connection = server()
    connection.receive(headers(1) + headers(3) + frames.frame(frames.RST_STREAM, 0, 3, CANCEL))
    connection.new_interval()
    connection.receive(frame * core.FRAMES_PER_INTERVAL)
    assert not connection.is_over_rate_limit
    connection.receive(frame)
    assert connection.is_over_rate_limit
    connection.new_interval()
    assert not connection.is_over_rate_limit


@pytest.mark.parametrize(
    "offence",
    [
        frames.frame(frames.RST_STREAM, 0, 0, CANCEL),
        frames.frame(frames.WINDOW_UPDATE, 0, 0, bytes(4)),
        frames.frame(frames.PRIORITY, 0, 0, bytes(4)),
    ],
    ids=["the client resets", "a window of 0 makes us reset", "a malformed priority makes us reset"],
)
def test_streams_opened_and_reset_exceed_the_rate_limit(offence: bytes) -> None:
    connection = server()
    for index in range(core.RESETS_PER_INTERVAL + 1):
        assert not connection.is_over_rate_limit
        number = frames.number(1 + 2 * index)
        connection.receive(headers(1 + 2 * index) + offence[:5] + number + offence[9:])
        sent(connection)
    assert connection.is_over_rate_limit
    assert not connection.streams


def test_header_block_without_end() -> None:
    part = frames.frame(frames.CONTINUATION, 0, 1, b"")
    begun = headers(flags=0)
    assert failure(server(), begun + part * core.CONTINUATIONS_MAX) == ErrorCode.ENHANCE_YOUR_CALM
    part = frames.frame(frames.CONTINUATION, 0, 1, bytes(16384))
    assert failure(server(), begun + part * 4) == ErrorCode.ENHANCE_YOUR_CALM


def test_windows_are_set_once_for_many_settings() -> None:
    """Each change walks over all streams, and counts as much."""
    connection = server()
    connection.receive(b"".join(headers(1 + 2 * index) for index in range(100)))
    connection.new_interval()
    window = Setting.INITIAL_WINDOW_SIZE.to_bytes(2, "big")
    many = frames.frame(frames.SETTINGS, 0, 0, b"".join(window + frames.number(n) for n in range(2000)))
    connection.receive(many)
    assert {stream.window for stream in connection.streams.values()} == {1999}
    assert not connection.is_over_rate_limit
    connection.receive(many * (core.FRAMES_PER_INTERVAL // 100))
    assert connection.is_over_rate_limit


def test_replies_without_window_are_counted_and_dropped() -> None:
    connection = server()
    connection.receive(frames.settings({Setting.INITIAL_WINDOW_SIZE: 0}))
    for number in (1, 3, 5):
        connection.receive(headers(number, ENDED))
        connection.reply(connection.streams[number], bytes(1000))
    assert connection.outgoing.unsent_bytes == 3 * 1005
    for number in (1, 3, 5):
        connection.receive(frames.frame(frames.RST_STREAM, 0, number, CANCEL))
    assert connection.outgoing.unsent_bytes == 0
    assert not any(frame.kind == frames.DATA for frame in sent(connection))


def test_message_of_4_gib_is_refused_by_its_length() -> None:
    connection = server()
    events = connection.receive(headers() + data(b"\0\xff\xff") + data(b"\xff\xff"))
    assert type(events[-1]) is Refused
    assert events[-1].status.code == RESOURCE_EXHAUSTED
    assert connection.receive(data(bytes(10000)) * 10) == []
    assert connection._held_bytes == 0


def test_unfinished_messages_are_bounded_and_accounted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also those in frames of a byte; what a refused stream held is free again."""
    monkeypatch.setattr(core.Connection, "held_bytes_max", 100_000)
    connection = server()
    begun = data(b"\0" + frames.number(100_000))
    events = connection.receive(headers() + begun + data(b"ab") * 2000)
    assert type(events[-1]) is Refused
    assert connection._held_bytes == 0
    bad = b"\1" + frames.number(50_000)
    for number in range(3, 23, 2):
        events = connection.receive(headers(number) + data(bad, number) + data(bytes(10_000), number) * 5)
        assert events[-1].status.text == "the message cannot be decompressed"
    assert connection._held_bytes == 0


def test_compressed_bombs() -> None:
    bomb = message(zlib.compress(bytes(MESSAGE_BYTES_MAX + 1)), True)
    events = server().receive(headers() + data(bomb))
    assert events[-1].status.code == RESOURCE_EXHAUSTED
    # Many messages, each within the limit, that nobody reads.
    bomb = message(zlib.compress(bytes(MESSAGE_BYTES_MAX)), True)
    events = server().receive(headers(block=REQUEST) + data(bomb) * 50)
    taken = [event for event in events if type(event) is Received]
    assert len(taken) == 1
    assert type(events[-1]) is Refused
