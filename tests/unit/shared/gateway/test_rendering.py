"""JSON that is rendered in slices is the same as that of the whole message."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.serving.gateway import encoding, rendering
from raftd.shared.errors import REQUEST_TOO_LARGE, Status
from raftd.shared.http2.chunks import Chunks
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb import table_pb2


def fields(**strategies):
    return st.fixed_dictionaries({}, optional=strategies)


def some(items):
    return st.lists(items, max_size=4)


NUMBERS = st.integers(-(2**63), 2**63 - 1)
HEADERS = fields(revision=NUMBERS, raft_term=st.integers(0, 3))
PAIRS = fields(key=st.binary(max_size=40), value=st.binary(max_size=200), version=NUMBERS)
RANGES = fields(header=HEADERS, kvs=some(PAIRS), more=st.booleans(), count=NUMBERS)
TRANSACTIONS = st.recursive(
    fields(header=HEADERS, responses=some(fields(response_range=RANGES))),
    lambda inner: fields(succeeded=st.booleans(), responses=some(fields(response_txn=inner))),
    max_leaves=4,
)
EVENTS = some(fields(type=st.sampled_from([0, 1]), kv=PAIRS, prev_kv=PAIRS))
REPLIES = {
    rpc.RangeResponse: RANGES,
    rpc.TxnResponse: TRANSACTIONS,
    rpc.WatchResponse: fields(header=HEADERS, events=EVENTS, cancel_reason=st.text(max_size=40)),
    rpc.LeaseTimeToLiveResponse: fields(TTL=NUMBERS, keys=some(st.binary(max_size=40))),
    table_pb2.NodeReport: fields(learners=some(st.integers(0, 2**40)), entries_behind=st.just({1: 2**60})),
}


@pytest.mark.sample("TxnResponse")
@pytest.mark.parametrize("kind", REPLIES, ids=lambda kind: kind.__name__)
@given(data=st.data(), slice_bytes=st.sampled_from([1, 30, 300]))
def test_slices_make_up_the_whole(kind, data, slice_bytes):
    # Servers concatenate serialized messages, which protobuf merges.
    parts = data.draw(st.lists(REPLIES[kind], min_size=1, max_size=2))
    serialized = b"".join(kind(**part).SerializeToString() for part in parts)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rendering, "SLICE_BYTES", slice_bytes)
        text = "".join(rendering.json_slices(serialized, 0, len(serialized), kind))
    assert text == encoding.render(kind.FromString(serialized))


async def test_a_large_reply_in_chunks_becomes_one_line():
    piece = rpc.RangeResponse(kvs=[{"key": b"k", "value": bytes(100_000)}]).SerializeToString()
    line = bytes(await rendering.Renderer().result_line(Chunks([piece] * 50), rpc.RangeResponse))
    assert (len(json.loads(line)["result"]["kvs"]), line.count(b"\n"), line[-1:]) == (50, 1, b"\n")


@pytest.mark.parametrize("filler", [b"{}", b"[", b"0,"])
def test_a_body_with_too_many_values_is_refused_before_it_is_decoded(filler):
    with pytest.raises(Status) as refused:
        encoding.parse(b'{"x":[' + filler * encoding.VALUES_MAX, rpc.RangeRequest)
    assert (refused.value.code, refused.value.text) == REQUEST_TOO_LARGE


@pytest.mark.parametrize("literal", [b"9" * 4000, b"0." + b"9" * 4000], ids=["integer", "float"])
def test_a_very_long_number_is_refused_before_it_is_converted(literal):
    with pytest.raises(Status, match="a number has more than"):
        encoding.parse(b'{"x":%b}' % literal, rpc.RangeRequest)
