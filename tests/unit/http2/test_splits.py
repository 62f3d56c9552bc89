"""However TCP splits the bytes, they yield the same events and the same answers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.shared.http2 import frames
from raftd.shared.http2.client import ClientConnection
from raftd.shared.http2.flow_control import Stream
from raftd.shared.http2.server import ServerConnection
from tests.unit.http2.wire import ENDED, REQUEST, RESPONSE, SETTINGS, data, headers, message, sent_bytes

streams = st.sampled_from((0, 1, 1, 1, 3, 3, 5, 2))
flags = st.sampled_from((0, frames.END_STREAM, frames.END_HEADERS, ENDED, frames.PADDED, 0xFF))
contents = st.one_of(
    st.binary(max_size=12),
    st.sampled_from((REQUEST, RESPONSE, message(b"abc"), message(b"abc")[:6], bytes(4))),
)
any_frame = st.builds(frames.frame, st.integers(0, 10), flags, streams, contents)
likely_frame = st.one_of(
    st.builds(
        headers, streams, st.sampled_from((frames.END_HEADERS, ENDED)), st.sampled_from((REQUEST, RESPONSE))
    ),
    st.builds(data, contents, streams, st.sampled_from((0, 0, frames.END_STREAM))),
)
received = st.lists(st.one_of(likely_frame, likely_frame, any_frame), max_size=12).map(b"".join)
cuts = st.lists(st.integers(1, 60), max_size=30)


def fields_of(event):
    return event if isinstance(event, tuple) else [getattr(event, name) for name in event.__slots__]


def outcome(connection, parts: list[bytes]) -> tuple[list, bytes]:
    """Events, with streams by their numbers, and what is sent."""
    events = [event for part in parts for event in connection.receive(part)]
    return [
        (type(event), *(each.id if isinstance(each, Stream) else repr(each) for each in fields_of(event)))
        for event in events
    ], sent_bytes(connection)


def cut(whole: bytes, sizes: list[int]) -> list[bytes]:
    parts = []
    for size in sizes:
        parts.append(whole[:size])
        whole = whole[size:]
    return [*parts, whole]


@given(received, cuts)
@pytest.mark.interpreted
def test_server(received: bytes, cuts: list[int]) -> None:
    whole = frames.PREFACE + SETTINGS + received
    expected = outcome(ServerConnection(100, 2), [whole])
    assert outcome(ServerConnection(100, 2), cut(whole, cuts)) == expected
    assert outcome(ServerConnection(100, 2), cut(whole, [1] * len(whole))) == expected


def client() -> ClientConnection:
    connection = ClientConnection(100)
    for _ in range(2):
        connection.end(connection.open(REQUEST))
    return connection


@given(received, cuts)
@pytest.mark.interpreted
def test_client(received: bytes, cuts: list[int]) -> None:
    whole = SETTINGS + received
    expected = outcome(client(), [whole])
    assert outcome(client(), cut(whole, cuts)) == expected
    assert outcome(client(), cut(whole, [1] * len(whole))) == expected
