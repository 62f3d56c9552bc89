"""Stock clients' writes at nodes: exactly once over a change of leader, batched, and beside older members."""

import pytest
import trio

from raftd.core.messages import AppendEntries, AppendEntriesReply, Heartbeat
from raftd.kv.auth.commands import encode_change
from raftd.kv.limits import LIMITS
from raftd.services.leader_link import OWN_SESSIONS
from raftd.services.request_decoding import MEMBER_KINDS, not_for_clients
from raftd.services.writes import Writes
from raftd.serving.frontend import unary_writes
from raftd.shared import errors
from raftd.shared.metadata import RELAY_COMMANDS
from raftd.shared.pb import auth_pb2, rpc_pb2
from raftd.shared.session.driver import SESSION_STREAM
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.session import Session
from tests.support.methods import AUTH, KV
from tests.support.nodes.serving import serving
from tests.support.nodes.users import error_of, with_users
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.usefixtures("cheap_hashes")


async def version(member, key):
    reply = await member.call(KV["Range"], rpc_pb2.RangeRequest(key=key, keys_only=True))
    return reply.kvs[0].version


async def lose_leader_during(members, write, is_replicated):
    """The leader stops with a follower's write in its log, which the followers either have or lack. Return
    the other follower."""
    leader, followers = await members.leader(), await members.followers()
    await members.register_sessions()
    index = leader.node.raft.status().last_index
    for follower in followers:
        follower.kept_back.add(AppendEntriesReply)
    if not is_replicated:
        leader.kept_back.add(AppendEntries)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write, followers[0])
        holders = members.all if is_replicated else [leader]
        await until(lambda: all(it.node.raft.status().last_index > index for it in holders))
        leader.kept_back |= {AppendEntries, Heartbeat}
        leader.process.shutdown_forced = True
        await leader.stop()
        for follower in followers:
            follower.kept_back.clear()
    return followers[1]


async def add_role(member, name="reader"):
    await member.call(AUTH["RoleAdd"], auth_pb2.AuthRoleAddRequest(name=name))


async def roles(member):
    return (await member.call(AUTH["RoleList"], auth_pb2.AuthRoleListRequest())).roles


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("size", [1, LIMITS.max_request_bytes // 4])
@pytest.mark.parametrize("is_replicated", [True, False])
@pytest.mark.interpreted
async def test_a_write_at_a_follower_survives_its_leader(tmp_path, size, is_replicated):
    async with serving(tmp_path, 3, max_request_bytes=LIMITS.max_request_bytes) as members:
        other = await lose_leader_during(members, lambda it: it.put(b"k", bytes(size)), is_replicated)
        assert await version(other, b"k") == 1


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("is_replicated", [True, False])
@pytest.mark.interpreted
async def test_a_change_of_roles_at_a_follower_survives_its_leader(tmp_path, is_replicated):
    """A second execution would fail, because the role exists."""
    async with serving(tmp_path, 3) as members:
        assert await roles(await lose_leader_during(members, add_role, is_replicated)) == ["reader"]


async def test_a_change_of_roles_waits_for_replicas_within_its_deadline(tmp_path, monkeypatch):
    waits_s = []

    async def wait(self, deadline):
        waits_s.append(deadline - trio.current_time())

    monkeypatch.setattr(Writes, "await_policy_replicas", wait)
    async with serving(tmp_path, 3) as members:
        await members.register_sessions()
        for member, name in zip(members.all, "abc", strict=True):
            await member.channel.unary(AUTH["RoleAdd"], auth_pb2.AuthRoleAddRequest(name=name), timeout=6)
    assert len(waits_s) == 3
    assert max(waits_s) < 6


async def test_no_client_can_send_the_commands_of_members(tmp_path):
    change = encode_change("RoleAdd", auth_pb2.AuthRoleAddRequest(name="reader").SerializeToString())
    async with serving(tmp_path, 3) as members:
        await members.register_sessions()
        routes = [(await members.leader(), {}), *((it, {RELAY_COMMANDS: "true"}) for it in members.all)]
        for member, metadata in routes:
            session = Session(pipeline := Pipeline())
            opened = member.channel.stream(SESSION_STREAM, metadata={OWN_SESSIONS: "true", **metadata})
            async with opened as stream, trio.open_nursery() as nursery:
                nursery.start_soon(pipeline.run)
                nursery.start_soon(pipeline.drive, stream)
                for kind in MEMBER_KINDS:
                    result = await session.execute(kind, change, trio.current_time() + BOUND_S)
                    assert not_for_clients(kind).matches(result)
                nursery.cancel_scope.cancel()
        assert await roles(members.all[0]) == []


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
