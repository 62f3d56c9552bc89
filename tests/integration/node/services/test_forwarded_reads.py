"""A leader still answers the reads that members of an earlier release forward while they are behind."""

import trio

from raftd.services.forwarded_reads import answer_read
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.peer_pb2 import ReadReply, ReadRequest
from tests.support.nodes.serving import serving
from tests.support.nodes.users import error_of, with_users
from tests.support.waiting import until


async def test_the_leaders_state_and_permissions_apply(tmp_path, cheap_hashes):
    async with with_users(tmp_path, "node") as (call, channel, _):
        node = channel.node

        async def ask(kind, *arguments, **fields):
            request = ReadRequest(kind=kind, arguments=arguments, user=node.policy.certified("ann"), **fields)
            request.needs_read_index = request.has_users = True
            return ReadReply.FromString(await answer_read(node, request, 1))

        await call("root", rpc.PutRequest(key=b"a/k", value=b"public"))
        found, denied = (await ask(ReadRequest.GETS, b"a/k", b"b")).results
        assert (b"public" in found, denied) == (True, b"")
        refusal = await ask(ReadRequest.RANGE, rpc.RangeRequest(key=b"b").SerializeToString())
        assert refusal.code == errors.PERMISSION_DENIED
        events = ReadRequest.EVENTS, b"a/", b"a0"
        assert len((await ask(*events, first_revision=2, policy_revision=node.policy.revision)).events) == 1
        assert (await error_of(ask(*events, first_revision=2)))[0] == errors.FAILED_PRECONDITION


async def test_a_member_answers_only_with_the_state_that_the_read_needs(tmp_path):
    """A deposed leader may lack what its successor has committed."""
    async with serving(tmp_path, 1) as members, trio.open_nursery() as nursery:
        only, replies = await members.leader(), []
        await only.put(b"k", b"old")
        request = ReadRequest(
            kind=ReadRequest.GETS, arguments=[b"k"], min_applied_index=only.node.last_index + 1
        )

        async def ask():
            replies.append(await answer_read(only.node, request, 1))

        nursery.start_soon(ask)
        await until(lambda: only.node.reads._waiting)
        await only.put(b"k", b"new")
    assert b"new" in replies[0]
