"""A range that several nodes read in parts is the one that a single node would send."""

from random import Random

import pytest

from proxyd.routing.split_ranges import PARTS_MAX, joined_replies, parts_of, split_points_of
from raftd.kv.requests import split_points
from raftd.kv.schema.key_encoding import CHUNK_BYTES
from raftd.shared.http2.chunks import Chunks
from raftd.shared.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse
from tests.support.kv.histories import LONG, SHORT, a_history
from tests.support.kv.replica import Replica

MAX = (1 << 64) - 1
BY_KEY = {"keys_only": True, "sort_order": RangeRequest.ASCEND}


def read(replica, request, meanwhile=lambda: None):
    """As a proxy reads it: the number of parts, and the reply. `meanwhile` is called between the borders and
    the parts."""
    named = replica.machine.split_points(replica.transaction, request, parts=4)
    if named is None:
        return 1, replica.call(request)
    found = split_points_of(named)
    meanwhile()
    whole = request.SerializeToString()
    parts = [RangeRequest.FromString(part) for part in parts_of(whole, found)]
    replies = [b"".join(replica.machine.range(replica.transaction, part)) for part in parts]
    joined = bytes(joined_replies(whole, found, replies))
    in_chunks = [Chunks([reply[at : at + 3] for at in range(0, len(reply), 3)]) for reply in replies]
    assert bytes(joined_replies(whole, found, in_chunks)) == joined
    reply = RangeResponse.FromString(joined)
    assert len(joined) == reply.ByteSize(), "a field is sent twice"
    return len(parts), reply


@pytest.mark.sample(first=2)
@pytest.mark.parametrize("keys", [SHORT, SHORT + LONG])
@pytest.mark.parametrize("seed", range(4))
def test_parts_together_are_the_whole(seed, keys, monkeypatch):
    """A range that is read in parts equals one read at its start, whatever is written between the parts."""
    monkeypatch.setattr(split_points, "MIN_BLOCKS_PER_PART", 2)
    random = Random(seed)
    replica, then = a_history(random, 150, keys)
    seen = set()

    def write():
        key = random.choice(keys)
        replica.call(random.choice([PutRequest(key=key, value=b"new"), DeleteRangeRequest(key=key)]))

    for _ in range(200):
        request = RangeRequest(
            key=random.choice(keys),
            range_end=random.choice([b"\0", *keys]),
            revision=random.choice([0, 0, *then]),
            **random.choice([{}, BY_KEY]),
        )
        whole = replica.call(request)
        parts, reply = read(replica, request, write)
        if request.revision:  # then the header tells how far the store is
            assert reply.header.revision >= whole.header.revision
            reply.header.revision = whole.header.revision
        assert reply == whole, request
        seen.add(parts)
    assert len(seen) > 2


@pytest.mark.parametrize(
    "fields",
    [
        {"limit": 1000},
        {"count_only": True},
        {"sort_order": RangeRequest.DESCEND},
        {"sort_target": RangeRequest.VALUE},
        {"min_mod_revision": 3},
        {"range_end": b""},
    ],
)
def test_a_range_in_another_order_is_read_by_one_node(fields, monkeypatch):
    monkeypatch.setattr(split_points, "MIN_BLOCKS_PER_PART", 1)
    replica, _ = a_history(Random(1), 60, SHORT)
    assert read(replica, RangeRequest(key=b"k", range_end=b"\0"))[0] > 1
    assert read(replica, RangeRequest(**{"key": b"k", "range_end": b"\0", **fields}))[0] == 1


def test_only_a_large_range_is_divided():
    replica = Replica()
    replica, _ = a_history(Random(1), 60, SHORT)
    assert read(replica, RangeRequest(key=b"k", range_end=b"\0"))[0] == 1


@pytest.mark.parametrize("kvs", [[], [{"key": b"a", "mod_revision": 1}]])
def test_an_ordinary_reply_has_no_split_points(kvs):
    assert split_points_of(RangeResponse(count=len(kvs), kvs=kvs).SerializeToString()) is None


def test_the_longest_split_points_are_recognised():
    """Otherwise a client would take them for the reply."""
    kvs = [{"key": b"k" * CHUNK_BYTES}] * (PARTS_MAX - 1)
    named = RangeResponse(
        header={"cluster_id": MAX, "member_id": MAX, "revision": MAX >> 1}, count=1, kvs=kvs
    )
    assert split_points_of(named.SerializeToString()) == named
