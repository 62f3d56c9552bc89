"""Writes do not overshoot the quota, and etcd's way out of NOSPACE works step by step."""

from itertools import count

import pytest
import trio

from clientctl import Client
from clientctl.errors import NotDone
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import KIB, MIB
from raftd.shared.pb import rpc_pb2
from tests.support.methods import KV, MAINTENANCE
from tests.support.nodes.calls import refused
from tests.support.nodes.serving import proxy_of, serving
from tests.support.nodes.space import NO_SPACE, Alarm, alarms, txn
from tests.support.waiting import BOUND_S, until

QUOTA_BYTES = 4 * MIB


async def fill(client, keys, value_bytes=50_000):
    with pytest.raises(NotDone, match=errors.NO_SPACE.text):
        await put_all(client, keys, value_bytes)


async def put_all(client, keys, value_bytes):
    for key in keys:
        await client.put(str(key), bytes(value_bytes))


async def status_of(member):
    await member.flush_tables()
    return await member.call(MAINTENANCE["Status"], rpc_pb2.StatusRequest())


@pytest.mark.parametrize("value_bytes", [5_000, 500_000])
@pytest.mark.slow
async def test_concurrent_writers_stop_at_the_quota(tmp_path, value_bytes):
    async with serving(tmp_path, 3, quota_backend_bytes=QUOTA_BYTES) as members, proxy_of(members) as proxy:
        keys = count()
        async with Client([proxy], timeout=BOUND_S) as client, trio.open_nursery() as nursery:
            for _ in range(16):
                nursery.start_soon(fill, client, keys, value_bytes)
        leader = await members.leader()
        assert 0.8 * QUOTA_BYTES < (await status_of(leader)).dbSizeInUse < 1.05 * QUOTA_BYTES
        assert leader.node.tables.compacted_revision == -1, "without old versions, compaction frees nothing"


async def test_a_write_that_exceeds_a_members_own_quota_is_refused_there(tmp_path):
    async with serving(tmp_path, 3) as members:
        follower = (await members.followers())[0]
        follower.server.duties.alarms.space_alarm.quota_bytes = 512 * KIB
        large = rpc_pb2.PutRequest(key=b"k", value=bytes(512 * KIB))
        assert await refused(follower, KV["Put"], large) == NO_SPACE
        assert await refused(follower, KV["Txn"], txn(large)) == NO_SPACE
        await follower.put(b"k", b"small")


@pytest.mark.parametrize("deletes", [False, True])
@pytest.mark.slow
async def test_etcds_recovery_works_although_the_leader_compacts(tmp_path, deletes):
    async with serving(tmp_path, 1, quota_backend_bytes=QUOTA_BYTES) as members:
        (member,) = members.all
        async with Client([member.address], timeout=BOUND_S) as client:
            await fill(client, count())
            assert await alarms(member) == [member.node.raft.node_id]
            if deletes:
                await client.delete("\0", from_key=True)
                await until(lambda: member.node.tables.compacted_revision == member.node.revision)
            revision = (await status_of(member)).header.revision
            compacted = await member.call(KV["Compact"], rpc_pb2.CompactionRequest(revision=revision))
            assert compacted.header.revision == revision
            with pytest.raises(Status, match=errors.COMPACTED.text):
                await member.call(KV["Compact"], rpc_pb2.CompactionRequest(revision=revision - 1))
            await client.defragment(member.address)
            await alarms(
                member, action=Alarm.DEACTIVATE, memberID=member.node.raft.node_id, alarm=rpc_pb2.NOSPACE
            )
            assert await alarms(member) == []
            await fill(client, count(1000))
            assert await alarms(member) == [member.node.raft.node_id]


async def test_a_tiny_quota_provokes_the_alarm(tmp_path):
    """As tests of etcd's clients do it: by rewriting one key."""
    async with serving(tmp_path, 1, quota_backend_bytes=64 * KIB) as members:
        (member,) = members.all
        async with Client([member.address], timeout=BOUND_S) as client:
            await fill(client, ["key"] * 100, 4 * KIB)
        assert member.node.gates.lacks_space
