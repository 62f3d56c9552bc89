"""Ranges that a node finds too large for the shared stream go by a call of their own, and their replies pass
in parts."""

from functools import partial
from unittest.mock import ANY

import pytest
import trio

from raftd.serving.token_format import CALLER_METADATA
from raftd.serving.transport.local_calls import invoke
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Chunks
from raftd.shared.metadata import MIN_REVISION
from raftd.shared.pb.rpc_pb2 import RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest
from tests.support.waiting import until
from tests.unit.proxyd.conftest import caller

WHOLE = RangeRequest(key=b"a", range_end=b"b")


@pytest.fixture
def setting(setting):
    for node in setting.cluster.nodes.values():
        node.refusal_of_reads = errors.FETCH_SEPARATELY
    return setting


def answers(setting, reply):
    """Have every node answer ranges with this."""
    for node in setting.cluster.nodes.values():
        node.unary_replies["Range"] = reply


async def test_small_ranges_and_transactions_share_a_message_with_gets(setting):
    for node in setting.cluster.nodes.values():
        node.refusal_of_reads = None
    kv, txn = setting.proxy.anonymous.kv, TxnRequest(success=[RequestOp(request_range=WHOLE)])
    async with trio.open_nursery() as nursery:
        for start, request in ((kv.range, RangeRequest(key=b"a")), (kv.range, WHOLE), (kv.txn, txn)):
            nursery.start_soon(invoke, start, request.SerializeToString(), caller())
    assert max(len(node.reads) for node in setting.cluster.nodes.values()) == 3
    assert not any(node.unary_calls for node in setting.cluster.nodes.values())


async def test_a_reply_passes_as_it_is_and_its_revision_is_noted(setting):
    response = RangeResponse(header=ResponseHeader(revision=77), count=5).SerializeToString()
    reply = Chunks([response[:3], response[3:], b"", b"", b"never parsed"])
    answers(setting, lambda _: reply)
    call = caller(peer="ipv4:127.0.0.1:5")
    assert await invoke(setting.proxy.anonymous.kv.range, WHOLE.SerializeToString(), call) is reply
    assert setting.proxy.anonymous.backend._connections.of(call.peer).revision == 77
    assert setting.proxy.counters()["reads_by_followers"] == 1


async def test_followers_take_turns_and_a_node_that_fails_is_skipped(setting):
    asked = []

    def answer(member_id):
        def reply(_):
            asked.append(member_id)
            if member_id == 2:
                raise Status(errors.UNAVAILABLE, "lost")
            return b""

        return reply

    for member_id, node in setting.cluster.nodes.items():
        node.unary_replies["Range"] = answer(member_id)
    for _ in range(6):
        await invoke(setting.proxy.anonymous.kv.range, WHOLE.SerializeToString(), caller())
    assert asked.count(3) == 6
    assert 0 < asked.count(2) < 6
    assert 1 not in asked, "the leader"


async def test_a_node_that_is_lost_while_another_is_asked_is_skipped(setting):
    followers = [setting.cluster.nodes[2], setting.cluster.nodes[3]]

    async def lose_both(*_):
        for node in followers:
            node.kill()
        await until(lambda: len(setting.proxy.endpoints.links) == 1)
        raise Status(errors.UNAVAILABLE, "lost")

    answers(setting, lambda _: b"")
    for node in followers:
        node.unary = lose_both
    assert await invoke(setting.proxy.anonymous.kv.range, WHOLE.SerializeToString(), caller()) == b""
    assert setting.proxy.counters()["reads_by_leader"] == 1


async def test_a_refusal_is_passed_to_the_client(setting):
    def refuse(_):
        raise errors.COMPACTED.status()

    answers(setting, refuse)
    with pytest.raises(Status) as refused:
        await invoke(setting.proxy.anonymous.kv.range, WHOLE.SerializeToString(), caller())
    assert (refused.value.code, refused.value.text) == errors.COMPACTED


async def test_a_serializable_range_does_not_go_back_in_time(setting):
    """It stays at one node, which is told what its client has seen."""
    told = []
    for member_id, node in setting.cluster.nodes.items():
        node.unary_replies["Range"] = lambda _, member_id=member_id: told.append(member_id) or b""
    request = RangeRequest(key=b"a", range_end=b"b", serializable=True).SerializeToString()
    call = caller(peer="ipv4:127.0.0.1:5")
    setting.proxy.anonymous.backend._connections.of(call.peer).revision = 88
    for _ in range(5):
        await invoke(setting.proxy.anonymous.kv.range, request, call)
    assert len(set(told)) == 1
    assert setting.cluster.nodes[told[0]].unary_metadata == {MIN_REVISION: "88", CALLER_METADATA: ANY}


async def test_a_transaction_with_a_large_range_takes_the_same_path(setting):
    for node in setting.cluster.nodes.values():
        node.unary_replies["Txn"] = lambda _: b"reply"
    nested = TxnRequest(success=[RequestOp(request_range=WHOLE)])
    for request in (nested, TxnRequest(failure=[RequestOp(request_txn=nested)])):
        assert await invoke(setting.proxy.anonymous.kv.txn, request.SerializeToString(), caller()) == b"reply"


@pytest.mark.parametrize("serializable", [False, True])
async def test_a_reply_that_is_too_large_for_the_stream_comes_by_a_call_of_its_own(setting, serializable):
    """The request does not reveal how large the values are."""
    whole = Chunks([RangeResponse(header=ResponseHeader(revision=99)).SerializeToString(), b"x" * 10])
    for node in setting.cluster.nodes.values():
        node.unary_replies["Range"] = lambda _: whole
    request = RangeRequest(key=b"a", range_end=b"b", limit=5, serializable=serializable)
    call = caller(peer="ipv4:127.0.0.1:5", deadline=trio.current_time() + 10)
    assert await invoke(setting.proxy.anonymous.kv.range, request.SerializeToString(), call) is whole
    assert setting.proxy.anonymous.backend._connections.of(call.peer).revision == 99


async def test_a_range_that_a_node_cannot_read_goes_to_another(setting):
    asked = []

    def answer(member_id, request):
        asked.append(member_id)
        if len(asked) == 1:
            raise Status(errors.UNAVAILABLE, "lost")
        return b"reply"

    for member_id, node in setting.cluster.nodes.items():
        node.unary_replies["Range"] = partial(answer, member_id)
    assert await invoke(setting.proxy.anonymous.kv.range, WHOLE.SerializeToString(), caller()) == b"reply"
    assert sorted(asked) == [2, 3]
