"""Lazy deletion on real nodes."""

from pathlib import Path

import pytest

from raftd.kv import StateMachine
from raftd.kv.limits import Limits
from raftd.lifecycle.assembly import core
from raftd.shared.pb import rpc_pb2
from tests.support.methods import KV, LEASE, MAINTENANCE
from tests.support.nodes.serving import Member, serving
from tests.support.waiting import until

WATCH = rpc_pb2.DESCRIPTOR.services_by_name["Watch"].methods_by_name
KEYS = [b"many/%04d" % number for number in range(200)]
ALL = {"key": b"many/", "range_end": b"many0"}


@pytest.fixture
def may_resume(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """The nodes continue with their deletions once this is not empty."""
    allowed: list[bool] = []
    machine = StateMachine(Limits(eager_delete_keys_max=20, deletion_step_rows=1))
    take_step = machine.background_step
    machine.background_step = lambda transaction: bool(allowed) and take_step(transaction)
    monkeypatch.setattr(core, "StateMachine", lambda: machine)
    # `is_deleting` reads the disk, which shows the progress only after a flush.
    monkeypatch.setattr("raftd.store.applied_state.FLUSH_DELAY_MS", 1000)
    return allowed


async def fill(member: Member, lease: int = 0) -> None:
    """Put all keys, every other one with a lease."""
    for first in range(0, len(KEYS), 100):
        puts = [
            rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=b"v", lease=lease * (number % 2)))
            for number, key in enumerate(KEYS[first : first + 100])
        ]
        await member.call(KV["Txn"], rpc_pb2.TxnRequest(success=puts))


async def count(member: Member, **options: int) -> int:
    request = rpc_pb2.RangeRequest(**ALL, count_only=True, **options)
    reply: rpc_pb2.RangeResponse = await member.call(KV["Range"], request)
    return reply.count


async def sums(members: list[Member]) -> set[tuple[int, int]]:
    """Return each node's HashKV, once it has applied all acknowledged writes."""
    for member in members:
        await count(member)
    replies = [await it.call(MAINTENANCE["HashKV"], rpc_pb2.HashKVRequest()) for it in members]
    return {(reply.hash, reply.compact_revision) for reply in replies}


async def test_a_watch_gets_all_deletions_before_later_events(tmp_path: Path, may_resume: list[bool]) -> None:
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        await fill(member)
        async with member.channel.stream(WATCH["Watch"]) as stream:
            create = rpc_pb2.WatchCreateRequest(**ALL, prev_kv=True)
            await stream.send(rpc_pb2.WatchRequest(create_request=create))
            (created,) = await stream.receive_all()
            assert created.created
            await member.call(KV["DeleteRange"], rpc_pb2.DeleteRangeRequest(**ALL))
            await member.put(KEYS[5], b"new")
            events = []
            while len(events) <= len(KEYS):
                events += [event for reply in await stream.receive_all() for event in reply.events]
        assert [event.kv.key for event in events] == [*KEYS, KEYS[5]]
        assert {event.prev_kv.value for event in events[:-1]} == {b"v"}
        assert (events[-1].kv.value, events[-1].kv.version) == (b"new", 1)


async def test_the_keys_are_gone_at_once_and_for_good(tmp_path: Path, may_resume: list[bool]) -> None:
    """For every reader, across restarts, and while new keys are written into the range."""
    async with serving(tmp_path, 3) as members:
        leader, (follower, _) = await members.leader(), await members.followers()
        await fill(leader)
        reply = await leader.call(KV["DeleteRange"], rpc_pb2.DeleteRangeRequest(**ALL))
        assert reply.deleted == len(KEYS)
        assert [await count(member) for member in members.all] == [0, 0, 0]
        assert await count(follower, revision=reply.header.revision - 1) == len(KEYS)
        before = await sums(members.all)
        assert len(before) == 1

        await follower.stop()
        members.start(follower)
        await follower.process.is_ready.wait()
        assert await count(follower) == 0
        assert await sums(members.all) == before

        await leader.put(KEYS[100], b"new")
        assert [await follower.get(key) for key in KEYS[99:102]] == [None, b"new", None]
        may_resume.append(True)
        await leader.put(b"other", b"")  # the threads that apply have nothing to do, and wait
        during = await sums(members.all)
        for member in members.all:
            await until(lambda member=member: not is_deleting(member))
        assert await sums(members.all) == during
        assert [await count(member) for member in members.all] == [1, 1, 1]


@pytest.mark.slow
async def test_a_lease_with_interleaved_keys_is_revoked(tmp_path: Path, may_resume: list[bool]) -> None:
    left = len(KEYS) // 2
    async with serving(tmp_path, 3) as members:
        leader, (follower, _) = await members.leader(), await members.followers()
        await leader.call(LEASE["LeaseGrant"], rpc_pb2.LeaseGrantRequest(ID=7, TTL=600))
        await fill(leader, lease=7)
        ended = await leader.call(LEASE["LeaseRevoke"], rpc_pb2.LeaseRevokeRequest(ID=7))
        assert [await count(member) for member in members.all] == [left] * 3
        assert await count(follower, revision=ended.header.revision - 1) == len(KEYS)
        await leader.put(KEYS[101], b"new")
        assert [await follower.get(key) for key in KEYS[99:103]] == [None, b"v", b"new", b"v"]
        before = await sums(members.all)
        assert len(before) == 1

        await follower.stop()
        members.start(follower)
        await follower.process.is_ready.wait()
        assert await sums(members.all) == before
        may_resume.append(True)
        await leader.put(KEYS[101], b"newer")  # the threads that apply have nothing to do, and wait
        for member in members.all:
            await until(lambda member=member: not is_deleting(member, left + 1))
        assert [await count(member) for member in members.all] == [left + 1] * 3
        assert len(await sums(members.all)) == 1


def is_deleting(member: Member, left: int = 2) -> bool:
    with member.server.core.store.read() as reader:
        return reader.count("keys") > left
