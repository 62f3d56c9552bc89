"""Raft's messages survive encoding, and malformed ones are reported and dropped."""

import re
from contextlib import suppress

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.core import messages as raft
from raftd.peers.codec import MalformedMessage, decode, encode
from raftd.shared.pb import peer_pb2

number = st.integers(0, 2**63 - 1)
flag = st.booleans()


@st.composite
def append_entries(draw: st.DrawFn) -> raft.AppendEntries:
    term, previous = draw(number), draw(st.integers(0, 2**60))
    payloads = draw(st.lists(st.binary(max_size=20), max_size=4))
    kinds = st.sampled_from(raft.EntryKind)
    entries = tuple(
        raft.Entry(previous + 1 + offset, draw(number), draw(kinds), payload)
        for offset, payload in enumerate(payloads)
    )
    return raft.AppendEntries(term, previous, draw(number), draw(number), entries)


message = st.one_of(
    append_entries(),
    st.builds(raft.AppendEntriesReply, number, flag, number, number, number, number),
    st.builds(raft.Heartbeat, number, number, number),
    st.builds(raft.HeartbeatReply, number, number),
    st.builds(raft.ReadIndex, number, number),
    st.builds(raft.ReadIndexReply, number, number, number, flag),
    st.builds(raft.RequestVote, number, number, number, flag, flag),
    st.builds(raft.RequestVoteReply, number, flag, flag),
    st.builds(raft.TimeoutNow, number),
    st.builds(raft.LogStart, number, number, number),
    st.builds(raft.LogEnds, number, st.lists(st.tuples(number, number, number), max_size=3).map(tuple)),
)


@given(st.lists(message, max_size=5))
def test_messages_survive_the_wire(messages: list[raft.Message]) -> None:
    encoded = encode(messages)
    batch = peer_pb2.Batch.FromString(encoded)
    assert batch.SerializeToString() == encoded
    assert decode(encoded) == messages
    with_more_fields = encoded + b"\x10\x01"
    assert decode(with_more_fields) == messages


@pytest.mark.parametrize("size", [0, 127, 128, 1 << 14, 1 << 21])
def test_entries_of_any_size_survive_the_wire(size: int) -> None:
    for more in range(-20, 20):
        entry = raft.Entry(1, 1, raft.EntryKind.COMMANDS, bytes(max(0, size + more)))
        messages = [raft.AppendEntries(1, 0, 0, 0, (entry,))]
        assert decode(encode(messages)) == messages


def append(*entries: tuple[object, ...]) -> tuple[object, ...]:
    return (2, 1, 4, 1, 0, list(entries))


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        ([(11, 1)], "Invalid value 11 - at `$[0][0]`"),
        ([(-1, 1)], "Invalid value -1 - at `$[0][0]`"),
        ([()], "at least length 1, got 0 - at `$[0]`"),
        ([7], "Expected `array`, got `int` - at `$[0]`"),
        (7, "Expected `array`, got `int`"),
        ([(4, 1, 2)], "at least length 4, got 3 - at `$[0]`"),
        ([(4, 1, 2, 3, 4)], "at most length"),
        ([(4, 1, 2, "3")], "Expected `int`, got `str` - at `$[0][3]`"),
        ([(5, 1, True)], "at least length 4, got 3 - at `$[0]`"),
        ([append((5, 1, 9, b""))], "Invalid enum value 9"),
        ([append((5, 1, 1, "text"))], "Expected `bytes`, got `str` - at `$[0][5][0][3]`"),
        ([append((5, 1, 1))], "length 4, got 3 - at `$[0][5][0]`"),
    ],
)
def test_malformed_messages_are_named(messages: object, reason: str) -> None:
    """Hazard 28: one bad peer must not crash this node."""
    with pytest.raises(MalformedMessage, match=re.escape(reason)):
        decode(peer_pb2.Batch(messages=msgpack.packb(messages)).SerializeToString())


def test_arrays_without_end_are_malformed() -> None:
    """Hazard 28: the decoder gives up with an error of its own kind."""
    with pytest.raises(MalformedMessage, match="not a list of messages"):
        decode(peer_pb2.Batch(messages=b"\x91" * 100_000).SerializeToString())


@given(st.binary(max_size=30))
def test_noise_is_malformed_or_means_something(noise: bytes) -> None:
    with suppress(MalformedMessage):
        decode(peer_pb2.Batch(messages=noise).SerializeToString())


@given(st.binary(max_size=30))
def test_noise_instead_of_a_batch_is_malformed_or_valid(noise: bytes) -> None:
    with suppress(MalformedMessage):
        decode(noise)
