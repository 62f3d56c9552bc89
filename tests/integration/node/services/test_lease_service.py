"""The Lease service over gRPC: etcd's replies, through any node."""

from pathlib import Path
from typing import Any

import pytest
import trio

from raftd.duties.lease_countdown import RENEWAL_WINDOW_MS
from raftd.kv.limits import LIMITS
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2, session_pb2
from raftd.shared.session.codec import encode_request
from raftd.shared.session.messages import Batch, Command, Kind, Result
from raftd.shared.transport.client.channel import connect
from tests.support.methods import KV, LEASE, MAINTENANCE
from tests.support.nodes.calls import grant, keep_alive, time_to_live
from tests.support.nodes.serving import Member, Members, proxy_of, serving
from tests.support.session_messages import answered
from tests.support.waiting import BOUND_S

SESSION = session_pb2.DESCRIPTOR.services_by_name["Session"].methods_by_name["Stream"]
MAX_TTL_S = LIMITS.max_lease_ttl_s


async def refused(member: Member, method: Any, request: Any) -> tuple[int, str]:
    with pytest.raises(Status) as raised:
        await member.call(method, request)
    assert raised.value.known_outcome == Outcome.NOT_DONE
    return raised.value.code, raised.value.text


async def test_leases_through_every_node(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        for number, member in enumerate(members.all):
            lease = 100 + number
            granted = await grant(member, 60, lease)
            assert granted == rpc_pb2.LeaseGrantResponse(header=granted.header, ID=lease, TTL=60)
            assert granted.header.member_id == member.node.raft.node_id
            key = b"k%d" % number
            await member.call(KV["Put"], rpc_pb2.PutRequest(key=key, lease=lease))
            (kept,) = await keep_alive(member, lease)
            assert kept == rpc_pb2.LeaseKeepAliveResponse(header=kept.header, ID=lease, TTL=60)
            assert kept.header.member_id == member.node.raft.node_id
            asked = await time_to_live(member, lease, keys=True)
            assert (asked.ID, asked.grantedTTL, list(asked.keys)) == (lease, 60, [key])
            assert 0 < asked.TTL <= 60
            listed = await member.call(LEASE["LeaseLeases"], rpc_pb2.LeaseLeasesRequest())
            assert sorted(it.ID for it in listed.leases) == list(range(100, lease + 1))
        for member, lease in zip(members.all, (102, 101, 100), strict=True):
            await member.call(LEASE["LeaseRevoke"], rpc_pb2.LeaseRevokeRequest(ID=lease))
            assert await member.get(b"k%d" % (lease - 100)) is None


async def test_the_server_chooses_ids(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        chosen = [(await grant(members.all[0])).ID for _ in range(3)]
        assert len(set(chosen)) == 3
        assert all(lease > 0 for lease in chosen)


async def test_requests_for_an_unknown_lease(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        for member in members.all:
            assert [reply.TTL for reply in await keep_alive(member, 7, 8)] == [0, 0]
            asked = await time_to_live(member, 7, keys=True)
            assert (asked.ID, asked.TTL, asked.grantedTTL) == (7, -1, 0)
            assert asked.header.raft_term > 0
            revoke = rpc_pb2.LeaseRevokeRequest(ID=7)
            assert await refused(member, LEASE["LeaseRevoke"], revoke) == errors.LEASE_NOT_FOUND
            put = rpc_pb2.PutRequest(key=b"k", lease=7)
            assert await refused(member, KV["Put"], put) == errors.LEASE_NOT_FOUND


async def test_invalid_grants_are_refused(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        await grant(member, 60, 5)
        again = rpc_pb2.LeaseGrantRequest(TTL=60, ID=5)
        assert await refused(member, LEASE["LeaseGrant"], again) == errors.LEASE_EXISTS
        long = rpc_pb2.LeaseGrantRequest(TTL=MAX_TTL_S + 1)
        assert await refused(member, LEASE["LeaseGrant"], long) == errors.LEASE_TTL_TOO_LARGE
        for ttl_s in (-1, 0, 1):
            shortest = rpc_pb2.LeaseGrantResponse(ID=200 + ttl_s, TTL=LIMITS.min_lease_ttl_s)
            shortest.header.CopyFrom((granted := await grant(member, ttl_s, shortest.ID)).header)
            assert granted == shortest
        assert (await grant(member, MAX_TTL_S)).TTL == MAX_TTL_S


async def test_many_keep_alives_on_one_stream(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        follower = (await members.followers())[0]
        await grant(follower, 60, 3)
        replies = await keep_alive(follower, *range(1, 1001))
        assert [reply.ID for reply in replies] == list(range(1, 1001))
        assert {reply.ID for reply in replies if reply.TTL} == {3}


async def test_a_lease_in_a_session(tmp_path: Path) -> None:
    """The id is chosen once, before the log: a repeated command names the same lease (hazard 87)."""
    async with serving(tmp_path, 1) as members, members.all[0].channel.stream(SESSION) as stream:

        async def command(session: int, sequence: int, kind: int, request: bytes) -> Result:
            sent = Command(sequence=sequence, kind=kind, request=request)
            batch = Batch.of(session, 1, [sent])
            await stream.send(encode_request(batches=[batch]))
            while True:
                for reply in await stream.receive_all():
                    for result in answered(reply).results:
                        assert isinstance(result, Result)
                        return result

        registered = await command(0, 1, Kind.REGISTER, b"")
        session = session_pb2.Registered.FromString(registered.body).session
        wanted = rpc_pb2.LeaseGrantRequest(TTL=60).SerializeToString()
        bodies = [(await command(session, 1, Kind.LEASE_GRANT, wanted)).body for _ in range(2)]
        first, second = (rpc_pb2.LeaseGrantResponse.FromString(body).ID for body in bodies)
        assert first == second > 0
        for kind in (Kind.LEASE_EXPIRE, Kind.LEASE_CHECKPOINT, Kind.COMPACT_STEP, Kind.ENABLE_PRUNING, 7):
            assert (await command(session, 2, kind, b"")).code == errors.INVALID_ARGUMENT
        revoke = rpc_pb2.LeaseRevokeRequest(ID=first).SerializeToString()
        assert (await command(session, 3, Kind.LEASE_REVOKE, revoke)).code == errors.OK


async def hashes(members: Members, revision: int = 0) -> set[int]:
    request = rpc_pb2.HashKVRequest(revision=revision)
    return {(await member.call(MAINTENANCE["HashKV"], request)).hash for member in members.all}


async def test_compaction_and_hashes(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        for number in range(10):
            await members.all[number % 3].put(b"k", b"%d" % number)
        for member in members.all:
            await member.get(b"k")
        assert len(await hashes(members)) == 1
        before = await hashes(members, 8)
        compaction = rpc_pb2.CompactionRequest(revision=5, physical=True)
        assert (await members.all[1].call(KV["Compact"], compaction)).header.revision == 11
        for member in members.all:
            await member.get(b"k")
        assert await hashes(members, 8) != before
        assert len(await hashes(members, 8)) == 1
        for member in members.all:
            code_and_text = await refused(member, KV["Compact"], compaction)
            assert code_and_text == errors.COMPACTED
            compaction_ahead = rpc_pb2.CompactionRequest(revision=99)
            assert await refused(member, KV["Compact"], compaction_ahead) == errors.FUTURE_REVISION
            found = await member.call(MAINTENANCE["HashKV"], rpc_pb2.HashKVRequest())
            assert found.compact_revision == 5
            for method, request in (
                ("Hash", rpc_pb2.HashRequest()),
                ("Defragment", rpc_pb2.DefragmentRequest()),
            ):
                await member.call(MAINTENANCE[method], request)
            with pytest.raises(Status, match="required revision has been compacted"):
                await member.call(MAINTENANCE["HashKV"], rpc_pb2.HashKVRequest(revision=4))


async def test_leases_are_listed_by_expiry(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members, proxy_of(members) as proxy, connect(proxy) as channel:
        for lease, ttl_s in ((1, 300), (9, 100), (5, 100), (7, 100), (3, 200)):
            await grant(members.all[0], ttl_s, lease)
        for server in (*(member.channel for member in members.all), channel):
            listed = await server.unary(LEASE["LeaseLeases"], rpc_pb2.LeaseLeasesRequest(), timeout=BOUND_S)
            assert [lease.ID for lease in listed.leases] == [9, 5, 7, 3, 1]


@pytest.mark.slow
async def test_keepalives_that_require_a_leader_end_without_one(tmp_path: Path) -> None:
    """Whether the stream is idle or a renewal waits, at a node and at a proxy."""

    async def ends(server: Any, renews: bool, *, task_status: Any) -> None:
        async with server.stream(LEASE["LeaseKeepAlive"], metadata={"hasleader": "true"}) as stream:
            await stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=1))
            await stream.receive_all()
            task_status.started()
            await is_alone.wait()
            if renews:
                await stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=1))
            with pytest.raises(Status, match=errors.NO_LEADER.text):
                await stream.receive_all()

    is_alone = trio.Event()
    async with serving(tmp_path, 2) as members, proxy_of(members) as proxy, connect(proxy) as channel:
        leader, (follower,) = await members.leader(), await members.followers()
        await grant(leader, 600, 1)
        leader.server.core.writes._timeout_s = (
            10 * BOUND_S
        )  # a renewal's own timeout must not be what ends it
        with trio.fail_after(BOUND_S):
            async with trio.open_nursery() as nursery:
                for server in (leader.channel, channel):
                    for renews in (False, True):
                        await nursery.start(ends, server, renews)
                await follower.stop()
                is_alone.set()


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("route", ["proxy", "follower", "leader"])
async def test_keepalives_overtake_one_that_waits_for_a_commit(tmp_path, monkeypatch, route):
    async with serving(tmp_path, 3) as members, proxy_of(members) as proxy:
        leader, (follower, _) = await members.leader(), await members.followers()
        await grant(leader, 3600, 1)
        await keep_alive(follower, 1)
        leader.node.advance_cluster_time(2 * RENEWAL_WINDOW_MS)
        await grant(leader, 60, 2)
        address = {"proxy": proxy, "follower": follower.address, "leader": leader.address}[route]
        async with (
            connect(address) as channel,
            channel.stream(LEASE["LeaseKeepAlive"], wait_for_ready=True) as stream,
        ):
            with monkeypatch.context() as hung_disks:
                hung_disks.setattr(leader.node.proposals, "propose", lambda *_, **__: None)
                await stream.send_all([rpc_pb2.LeaseKeepAliveRequest(ID=it) for it in (1, 2)])
                assert [(it.ID, it.TTL) for it in await stream.receive_all()] == [(2, 60)]
            assert [(it.ID, it.TTL) for it in await stream.receive_all()] == [(1, 3600)]
