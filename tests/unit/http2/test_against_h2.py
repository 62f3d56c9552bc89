"""Calls between our HTTP/2 core and the `h2` package, with unusual windows, padding and settings."""

from collections import defaultdict

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import h2.settings
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.shared.http2 import frames
from raftd.shared.http2.client import Ended
from raftd.shared.http2.connection import CONNECTION_WINDOW, STREAM_WINDOW
from raftd.shared.http2.events import Received, Writable
from raftd.shared.http2.grpc import MessageReader
from raftd.shared.http2.server import Requested
from tests.unit.http2 import wire

REQUEST = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/test.Service/Method"),
    (":authority", "localhost"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
]
RESPONSE = [(":status", "200"), ("content-type", "application/grpc")]
UNKNOWN_FRAME = frames.frame(0xBE, 0xFF, 0, b"an extension")
CALLS_MAX = 3

sizes = st.one_of(st.integers(0, 40), st.integers(16_370, 16_390), st.integers(0, 80_000))
calls = st.lists(st.lists(sizes, max_size=4), min_size=1, max_size=CALLS_MAX)
windows = st.one_of(st.integers(0, 40), st.integers(0, 200_000))
changes = st.lists(
    st.one_of(
        st.tuples(st.just(h2.settings.SettingCodes.INITIAL_WINDOW_SIZE), windows),
        st.tuples(st.just(h2.settings.SettingCodes.MAX_FRAME_SIZE), st.integers(16_384, 100_000)),
        st.tuples(st.just(h2.settings.SettingCodes.HEADER_TABLE_SIZE), st.integers(0, 5_000)),
    ),
    max_size=6,
)


def content(call: int, index: int, size: int) -> bytes:
    """Bytes that encode their position, so that nothing can be swapped or lost."""
    return (b"%d.%d|" % (call, index) * (size // 4 + 1))[:size]


def messages(call: int, sizes: list[int]) -> list[bytes]:
    return [content(call, index, size) for index, size in enumerate(sizes)]


class Other:
    """The `h2` package as the other side."""

    def __init__(self, ours, client_side: bool) -> None:
        self.ours = ours
        self.h2 = h2.connection.H2Connection(
            h2.config.H2Configuration(client_side=client_side, header_encoding="utf-8")
        )
        self.h2.initiate_connection()
        self.readers = defaultdict(lambda: MessageReader(wire.MESSAGE_BYTES_MAX))
        self.received = defaultdict(list)
        self.trailers: dict[int, dict[str, str]] = {}
        self.ended: set[int] = set()
        self.opened: list[int] = []

    def exchange(self) -> list:
        """Transfer bytes in both directions until both sides are idle; return our side's events."""
        events = []
        while True:
            to_ours, to_h2 = self.h2.data_to_send(), wire.sent_bytes(self.ours)
            if not to_ours and not to_h2:
                return events
            events += self.ours.receive(to_ours)
            self._take(self.h2.receive_data(to_h2))

    def _take(self, events: list) -> None:
        for event in events:
            if isinstance(event, h2.events.DataReceived):
                self.received[event.stream_id] += self.readers[event.stream_id].feed(event.data)
            elif isinstance(event, h2.events.RequestReceived):
                self.opened.append(event.stream_id)
            elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                self.trailers[event.stream_id] = dict(event.headers)
            elif isinstance(event, h2.events.StreamEnded):
                self.ended.add(event.stream_id)

    def open_windows(self, streams: list[int], more: int) -> None:
        """Grant as many bytes to each stream that still receives, and to the connection."""
        for stream in streams:
            if stream not in self.ended:
                self.h2.increment_flow_control_window(more, stream)
        self.h2.increment_flow_control_window(more)

    def send_some(self, stream: int, data: bytes, padding: int | None) -> bytes:
        """Send as much as our windows allow; return the rest."""
        window = min(self.h2.local_flow_control_window(stream), self.h2.max_outbound_frame_size)
        size = min(len(data), window - (0 if padding is None else padding + 1))
        if size > 0:
            self.h2.send_data(stream, data[:size], pad_length=padding)
            return data[size:]
        return data


def assert_windows_agree(other: Other, streams: list[int]) -> None:
    """Our send windows equal what h2 has granted."""
    assert other.ours.outgoing.window == other.h2.inbound_flow_control_window
    for stream in streams:
        if (found := other.ours.streams.get(stream)) is not None:
            window = min(found.window, other.ours.outgoing.window)
            assert window == other.h2.remote_flow_control_window(stream)


@pytest.mark.slow
@given(calls=calls, changes=changes, step=st.integers(5_000, 100_000))
def test_replies_arrive_whole(calls, changes, step) -> None:
    """Server: ours. Replies leave as windows grow, shrink below zero, and frames change their size."""
    other = Other(wire.ServerConnection(wire.MESSAGE_BYTES_MAX, CALLS_MAX), client_side=True)
    other.exchange()
    streams = [1 + 2 * index for index in range(len(calls))]
    for stream in streams:
        other.h2.send_headers(stream, REQUEST, end_stream=True)
    requests = [event for event in other.exchange() if type(event) is Requested]
    assert [event.stream.id for event in requests] == streams
    for call, (event, sizes) in enumerate(zip(requests, calls, strict=True)):
        if len(sizes) == 1:
            other.ours.reply(event.stream, content(call, 0, sizes[0]))
            continue
        other.ours.start(event.stream)
        for message in messages(call, sizes):
            other.ours.send(event.stream, message)
        other.ours.end(event.stream, wire.encoded(((b"grpc-status", b"0"),)))
    for setting, value in changes:
        other.h2.update_settings({setting: value})
        other.exchange()
        assert_windows_agree(other, streams)
        other.open_windows(streams, 1 + step // 10)
    for _ in range(2 * CALLS_MAX * 4 * 80_000 // step):
        if len(other.ended) == len(streams):
            break
        other.exchange()
        other.open_windows(streams, step)
    other.exchange()
    for call, (stream, sizes) in enumerate(zip(streams, calls, strict=True)):
        assert other.received[stream] == messages(call, sizes)
        assert other.trailers[stream]["grpc-status"] == "0"
    assert not other.ours.streams
    assert other.ours.outgoing.unsent_bytes == 0
    assert other.ours.outgoing.window == other.h2.inbound_flow_control_window


@pytest.mark.slow
@given(
    calls=calls,
    padding=st.one_of(st.none(), st.integers(0, 255)),
    takes_late=st.booleans(),
    with_extensions=st.booleans(),
)
def test_requests_arrive_whole(calls, padding, takes_late, with_extensions) -> None:
    """Server: ours. Its windows open again as messages are taken, or h2 could not continue."""
    ours = wire.ServerConnection(wire.MESSAGE_BYTES_MAX, CALLS_MAX)
    other = Other(ours, client_side=True)
    other.exchange()
    rest, expected, received = {}, {}, defaultdict(list)
    for call, sizes in enumerate(calls):
        stream = 1 + 2 * call
        other.h2.send_headers(stream, REQUEST)
        expected[stream] = messages(call, sizes)
        rest[stream] = b"".join(map(wire.message, expected[stream]))
    ended = set()
    while len(ended) < len(calls):
        before = sum(map(len, rest.values()))
        for stream, data in rest.items():
            if stream not in ended:
                rest[stream] = other.send_some(stream, data, padding)
                if not rest[stream]:
                    other.h2.end_stream(stream)
                    ended.add(stream)
        if with_extensions:
            events = ours.receive(other.h2.data_to_send() + UNKNOWN_FRAME)
            events += other.exchange()
        else:
            events = other.exchange()
        arrived = [event for event in events if type(event) is Received]
        for event in arrived:
            received[event.stream.id] += event.messages
            if not takes_late:
                ours.taken(event.stream, sum(map(len, event.messages)))
        if takes_late and sum(map(len, rest.values())) == before:
            for stream in ours.streams.values():
                ours.taken(stream, stream.untaken_bytes)
        other.exchange()
        assert before > sum(map(len, rest.values())) or takes_late or len(ended) == len(calls)
    assert received == expected
    assert all(stream.is_remote_closed for stream in ours.streams.values())
    assert other.h2.outbound_flow_control_window == CONNECTION_WINDOW - ours._ungranted_bytes


@given(calls=calls, changes=changes, step=st.integers(5_000, 100_000))
def test_client_and_server_of_h2(calls, changes, step) -> None:
    """Client: ours. The server echoes each message when the request has ended."""
    other = Other(wire.ClientConnection(wire.MESSAGE_BYTES_MAX), client_side=False)
    other.exchange()
    streams = []
    for call, sizes in enumerate(calls):
        stream = other.ours.open(wire.REQUEST)
        streams.append(stream)
        for message in messages(call, sizes):
            other.ours.send(stream, message)
        other.ours.end(stream)
    numbers = [stream.id for stream in streams]
    other.exchange()
    assert other.opened == numbers
    for setting, value in changes:
        other.h2.update_settings({setting: value})
        other.exchange()
        assert_windows_agree(other, numbers)
    while len(other.ended) < len(streams):
        other.open_windows(numbers, step)
        other.exchange()
    events = []
    for number in numbers:
        other.h2.send_headers(number, RESPONSE)
        data = b"".join(map(wire.message, other.received[number]))
        while data:
            data = other.send_some(number, data, 7)
            for event in other.exchange():
                events.append(event)
                if type(event) is Received:
                    other.ours.taken(event.stream, sum(map(len, event.messages)))
        other.h2.send_headers(number, [("grpc-status", "0")], end_stream=True)
    events += other.exchange()
    for call, (stream, sizes) in enumerate(zip(streams, calls, strict=True)):
        own = [event for event in events if event.stream is stream and type(event) is not Writable]
        assert [one for event in own[:-1] for one in event.messages] == messages(call, sizes)
        assert type(own[-1]) is Ended
        assert own[-1].code == 0
    assert not other.ours.streams
    assert all(stream.ungranted_bytes <= STREAM_WINDOW for stream in streams)
