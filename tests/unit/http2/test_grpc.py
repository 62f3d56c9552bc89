"""gRPC's own rules: messages, times, statuses and metadata."""

import gzip
import zlib
from itertools import pairwise
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.shared.errors import INTERNAL
from raftd.shared.http2 import frames, grpc
from raftd.shared.http2.chunks import Chunks
from raftd.shared.http2.events import Received
from raftd.shared.http2.header_blocks import encoded
from raftd.shared.http2.server import Requested
from tests.unit.http2.wire import ENDED, REQUEST, data, headers, message, sent, server

PSEUDO = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/a/b")]


@given(st.lists(st.binary(max_size=20), max_size=6), st.lists(st.integers(0, 200)))
def test_messages_are_cut_anywhere(messages, cuts) -> None:
    whole = b"".join(map(message, messages))
    positions = [0, *sorted(min(cut, len(whole)) for cut in cuts), len(whole)]
    reader = grpc.MessageReader(20)
    found = []
    for begin, end in pairwise(positions):
        found += reader.feed(whole[begin:end])
    assert found == messages
    assert reader.held_bytes == 0


@given(st.lists(st.binary(max_size=60), max_size=6), st.lists(st.integers(0, 400)))
def test_large_messages_may_stay_in_parts(messages, cuts) -> None:
    """Regardless of what arrives with them, and of how they are split."""
    with mock.patch.object(grpc, "PARTS_FROM_BYTES", grpc._PART_BYTES + 30):
        whole = b"".join(map(message, messages))
        positions = [0, *sorted(min(cut, len(whole)) for cut in cuts), len(whole)]
        reader = grpc.MessageReader(60, as_chunks=True)
        found = []
        for begin, end in pairwise(positions):
            found += reader.feed(whole[begin:end])
        assert [bytes(it) for it in found] == messages
        assert [len(it) for it in found] == list(map(len, messages))
        assert reader.held_bytes == 0


def test_a_message_in_parts_is_sent_as_if_it_were_whole() -> None:
    """Also by a reply that would fit into one frame."""
    for pieces in ([b"abc", b"", b"d"], [b"x" * 40_000, b"y" * 40_000]):
        connection = server()
        (requested, _) = connection.receive(headers(flags=ENDED))
        connection.reply(requested.stream, Chunks(pieces))
        content = b"".join(payload for kind, _, _, payload in sent(connection) if kind == frames.DATA)
        assert content == message(b"".join(pieces))[: len(content)]
        assert len(content) == min(frames.INITIAL_WINDOW, 5 + sum(map(len, pieces)))


def test_chunked_messages_keep_their_order_in_a_stream() -> None:
    connection = server()
    (requested, _) = connection.receive(headers(flags=ENDED))
    connection.start(requested.stream)
    connection.send_all(requested.stream, [b"a", Chunks([b"b", b"c"]), b"d", b"e"])
    content = b"".join(payload for kind, _, _, payload in sent(connection) if kind == frames.DATA)
    assert content == b"".join(map(message, (b"a", b"bc", b"d", b"e")))


@pytest.mark.parametrize("compress", [gzip.compress, zlib.compress])
def test_compressed_messages(compress) -> None:
    """With or without grpc-encoding: both formats are self-describing."""
    whole = compress(b"abc" * 100)
    assert grpc.MessageReader(300).feed(message(whole, True)) == [b"abc" * 100]
    for bad in (whole[:-1], whole + b"a", b"", b"abc"):
        with pytest.raises(grpc.BadMessage, match="cannot be decompressed"):
            grpc.MessageReader(300).feed(message(bad, True))
    with pytest.raises(grpc.BadMessage, match="larger than max"):
        grpc.MessageReader(299).feed(message(whole, True))


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        *((b"2H", 7200), (b"2M", 120), (b"2S", 2), (b"2m", 2e-3), (b"2u", 2e-6), (b"2n", 2e-9)),
        *((b"99999999S", 99999999), (b"999999999S", None), (b"S", None), (b"2", None), (b"-2S", None)),
        *((b"2s", None), (b"", None), (b"2S\n", None)),
    ],
)
def test_timeouts(value: bytes, seconds) -> None:
    assert grpc.parse_timeout(value) == (None if seconds is None else pytest.approx(seconds))


@given(st.floats(1e-9, 9e7))
def test_timeouts_survive_the_wire(seconds: float) -> None:
    found = grpc.parse_timeout(grpc.timeout_header(seconds)[1])
    assert found == pytest.approx(seconds, rel=1e-4, abs=1e-9) or 0 <= seconds - found < 1


@given(st.text(st.characters(exclude_categories=["Cs"])))
def test_messages_of_a_status_survive_the_wire(text: str) -> None:
    quoted = dict(grpc._status_headers(5, text, {})).get(b"grpc-message", b"")
    assert all(32 <= byte < 127 for byte in quoted)
    assert grpc.parse_response([(b"grpc-message", quoted)]).text == text


@pytest.mark.parametrize(
    ("value", "code"), [(b"0", 0), (b"16", 16), (b"17", 2), (b"x", 2), (b"", 2), (b"9" * 5000, 2)]
)
def test_codes(value: bytes, code: int) -> None:
    assert grpc.parse_response([(b"grpc-status", value)]).code == code


@pytest.mark.parametrize(
    ("value", "found"),
    [(b"YQ==", [b"a"]), (b"YQ", [b"a"]), (b"YQ,YWI=", [b"a", b"ab"]), (b"", [b""]), (b"!!!!", [b"!!!!"])],
)
def test_binary_metadata(value: bytes, found: list[bytes]) -> None:
    request = grpc.parse_request([*PSEUDO, (b"content-type", b"application/grpc"), (b"a-bin", value)])
    assert request.metadata == tuple(("a-bin", each) for each in found)


@pytest.mark.parametrize(
    ("method", "content_type", "status"),
    [
        (b"GET", b"application/grpc", b"405"),
        (b"POST", b"application/json", b"415"),
        (b"POST", b"application/grpc-web+proto", b"415"),
    ],
)
def test_requests_that_are_not_grpc_are_refused(method, content_type, status) -> None:
    block = encoded([(b":method", method), *PSEUDO[1:], (b"content-type", content_type)])
    connection = server()
    assert connection.receive(headers(block=block)) == []
    answer, text, end, reset = sent(connection)
    assert encoded(((b":status", status),)) in answer.payload
    assert b"speaks gRPC" in text.payload
    assert (end.kind, end.flags) == (frames.DATA, frames.END_STREAM)
    assert (reset.kind, reset.number) == (frames.RST_STREAM, 0)


@pytest.mark.parametrize("content_type", [b"application/grpc+proto", b"application/grpc;charset=utf-8"])
def test_content_types_of_grpc(content_type: bytes) -> None:
    block = encoded([*PSEUDO, (b"content-type", content_type)])
    assert type(server().receive(headers(block=block))[0]) is Requested


def test_incomplete_last_message_is_refused() -> None:
    events = server().receive(headers(block=REQUEST) + data(message(b"abc")[:-1], flags=frames.END_STREAM))
    assert events[-1].status.code == INTERNAL
    assert not any(type(event) is Received for event in events)
