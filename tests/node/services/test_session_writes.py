"""Stock clients' writes at nodes: exactly once over a change of leader, batched, and beside older members."""

import pytest
import trio

from raftd.core.messages import AppendEntries, AppendEntriesReply, Heartbeat
from raftd.kv.limits import LIMITS
from raftd.peers import links
from raftd.services.peer import PeerService
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.frontend import unary_writes
from raftd.shared.pb import rpc_pb2
from tests.support.methods import KV
from tests.support.nodes.serving import serving
from tests.support.nodes.users import error_of, with_users
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("cheap_hashes")


async def version(member, key):
    reply = await member.call(KV["Range"], rpc_pb2.RangeRequest(key=key, keys_only=True))
    return reply.kvs[0].version


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("size", [1, LIMITS.max_request_bytes // 4])
@pytest.mark.parametrize("is_replicated", [True, False])
@pytest.mark.interpreted
async def test_a_write_at_a_follower_survives_its_leader(tmp_path, size, is_replicated):
    """The leader stops with the write in its log, which the followers either have or lack."""
    async with serving(tmp_path, 3, max_request_bytes=LIMITS.max_request_bytes) as members:
        leader, followers = await members.leader(), await members.followers()
        await members.register_sessions()
        index = leader.node.raft.status().last_index
        for follower in followers:
            follower.kept_back.add(AppendEntriesReply)
        if not is_replicated:
            leader.kept_back.add(AppendEntries)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(followers[0].put, b"k", bytes(size))
            holders = members.all if is_replicated else [leader]
            await until(lambda: all(it.node.raft.status().last_index > index for it in holders))
            leader.kept_back |= {AppendEntries, Heartbeat}
            leader.process.shutdown_forced = True
            await leader.stop()
            for follower in followers:
                follower.kept_back.clear()
        assert await version(followers[1], b"k") == 1


@pytest.mark.slow
async def test_concurrent_calls_share_entries_and_name_their_own_node(tmp_path):
    async with serving(tmp_path, 3) as members:
        leader = await members.leader()
        await members.register_sessions()

        async def put_and_get(member, key):
            reply = await member.put(key, key)
            assert reply.header.member_id == member.node.raft.node_id
            assert await member.get(key, serializable=True) == key
            assert await member.get(key) == key

        for member in members.all:
            index = leader.node.raft.status().last_index
            async with trio.open_nursery() as nursery:
                for number in range(100):
                    nursery.start_soon(put_and_get, member, b"%s %d" % (member.address.encode(), number))
            assert leader.node.raft.status().last_index - index < 25


@pytest.mark.parametrize("users_max", [1, 100])
@pytest.mark.slow
async def test_users_that_share_a_batch_keep_their_permissions(tmp_path, monkeypatch, users_max):
    monkeypatch.setattr(unary_writes, "MAX_SESSIONS", users_max)
    async with with_users(tmp_path, "node", 3) as (call, channel, _):

        async def denied(request):
            assert await error_of(call("ann", request)) == errors.PERMISSION_DENIED_ERROR

        for _ in range(2):  # at the leader and at a follower
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(call, "root", rpc_pb2.PutRequest(key=b"secret"))
                    nursery.start_soon(call, "ann", rpc_pb2.PutRequest(key=b"a/k"))
                    nursery.start_soon(denied, rpc_pb2.PutRequest(key=b"secret"))
                    nursery.start_soon(call, "root", rpc_pb2.RangeRequest(key=b"secret"))
                    nursery.start_soon(denied, rpc_pb2.RangeRequest(key=b"secret"))
                    nursery.start_soon(call, "root", rpc_pb2.RangeRequest(key=b"secret", serializable=True))
                    nursery.start_soon(denied, rpc_pb2.RangeRequest(key=b"secret", serializable=True))
            leader = (await channel.members.leader()).node
            led = channel.node.is_leader
            leader.transfer_leadership(None if led else channel.node.raft.node_id)
            await until(lambda led=led: channel.node.has_leader and channel.node.is_leader != led)
        assert (await call("root", rpc_pb2.RangeRequest(key=b"secret"))).kvs[0].version == 40


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("is_known", [True, False])
async def test_writes_are_forwarded_to_a_leader_of_an_older_release(tmp_path, monkeypatch, is_known):
    """A node learns a member's release when that one connects, which may be after the first write."""

    async def unimplemented(self, call):
        raise Status(errors.UNIMPLEMENTED, "Method not found")

    monkeypatch.setattr(PeerService, "commands", unimplemented)
    monkeypatch.setattr(links.PeerLinks, "all_take_commands", not is_known)
    async with serving(tmp_path, 3) as members:
        for member in members.all * 2:
            await member.put(b"k", b"v")
        assert await version(members.all[0], b"k") == 6
