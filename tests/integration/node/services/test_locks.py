"""Locks and elections over gRPC, on any node of three."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from raftd.services.locks.election import EXPIRED_TEXT, MISSING_LEADER_TEXT, NO_LEADER_TEXT, NOT_LEADER_TEXT
from raftd.services.locks.lock import EXPIRED_TEXT as LOCK_EXPIRED_TEXT
from raftd.services.locks.wait_queue import KeyQueues
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import election_pb2, lock_pb2, rpc_pb2
from tests.support.methods import LEASE
from tests.support.nodes.serving import Member, serving
from tests.support.waiting import BOUND_S, until

LOCK = lock_pb2.DESCRIPTOR.services_by_name["Lock"].methods_by_name
ELECTION = election_pb2.DESCRIPTOR.services_by_name["Election"].methods_by_name


async def grant(member: Member, ttl_s: int = 60) -> int:
    reply: rpc_pb2.LeaseGrantResponse = await member.call(
        LEASE["LeaseGrant"], rpc_pb2.LeaseGrantRequest(TTL=ttl_s)
    )
    return reply.ID


async def revoke(member: Member, lease: int) -> None:
    await member.call(LEASE["LeaseRevoke"], rpc_pb2.LeaseRevokeRequest(ID=lease))


async def lock(member: Member, name: bytes, lease: int = 0) -> bytes:
    reply: lock_pb2.LockResponse = await member.call(
        LOCK["Lock"], lock_pb2.LockRequest(name=name, lease=lease)
    )
    return reply.key


async def unlock(member: Member, key: bytes) -> None:
    await member.call(LOCK["Unlock"], lock_pb2.UnlockRequest(key=key))


async def waiting(member: Member, name: bytes, count: int) -> None:
    """Wait until the queue has this many entries."""
    request = rpc_pb2.RangeRequest(key=name + b"/", range_end=name + b"0", count_only=True)
    method = rpc_pb2.DESCRIPTOR.services_by_name["KV"].methods_by_name["Range"]

    async def is_reached():
        return (await member.call(method, request)).count == count

    await until(is_reached)


async def test_one_holds_the_lock_and_the_others_wait_in_line(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        held: list[int] = []
        done: list[int] = []

        async def worker(number: int) -> None:
            member = members.all[number % 3]
            key = await lock(member, b"name", await grant(member))
            held.append(number)
            assert held == [number]
            await member.put(b"held", b"%d" % number)
            held.remove(number)
            done.append(number)
            await unlock(member, key)

        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(worker, number)
        assert sorted(done) == list(range(6))


async def test_a_lock_passes_on_when_its_lease_ends(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        first, second, _ = members.all
        lease = await grant(first)
        key = await lock(first, b"name", lease)
        assert key == b"name/%x" % lease
        assert await lock(first, b"name", lease) == key, "it holds it already"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lock, second, b"name")
            await waiting(first, b"name", 2)
            await revoke(first, lease)
        await waiting(first, b"name", 1)


async def test_a_waiter_that_gives_up_leaves_the_queue(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        await lock(member, b"name")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lock, member, b"name")
            await waiting(member, b"name", 2)
            nursery.cancel_scope.cancel()
        await waiting(member, b"name", 1)


@pytest.mark.parametrize("kind", ["lock", "election"])
async def test_an_abandoned_attempt_does_not_release_what_its_retry_holds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """A proxy retries at a new leader, and the old one cleans up after the first attempt only then."""
    may_clean_up, has_cleaned_up = trio.Event(), trio.Event()
    execute = KeyQueues.execute

    async def delay_clean_up(queues: KeyQueues, request: rpc_pb2.TxnRequest, *others: Any) -> Any:
        if "request_delete_range" not in str(request):
            return await execute(queues, request, *others)
        with trio.CancelScope(shield=True):
            await may_clean_up.wait()
            reply = await execute(queues, request, *others)
        has_cleaned_up.set()
        return reply

    monkeypatch.setattr(KeyQueues, "execute", delay_clean_up)
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        take = partial(lock, member, b"e") if kind == "lock" else partial(campaign, member, b"value")
        first, second = await grant(member), await grant(member)
        await take(first)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take, second)
            await waiting(member, b"e", 2)
            nursery.cancel_scope.cancel()
        await grant(member)  # follows the cancellation on the connection
        await revoke(member, first)
        await take(second)
        may_clean_up.set()
        with trio.fail_after(BOUND_S):
            await has_cleaned_up.wait()
        assert (
            await member.call(ELECTION["Leader"], election_pb2.LeaderRequest(name=b"e"))
        ).kv.lease == second


async def test_a_lock_under_an_unknown_lease(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        with pytest.raises(Status) as raised:
            await lock(members.all[0], b"name", 77)
        assert raised.value.args[:2] == errors.LEASE_NOT_FOUND


async def campaign(member: Member, value: bytes, lease: int) -> election_pb2.LeaderKey:
    request = election_pb2.CampaignRequest(name=b"e", lease=lease, value=value)
    reply: election_pb2.CampaignResponse = await member.call(ELECTION["Campaign"], request)
    return reply.leader


async def leader_value(member: Member) -> bytes:
    reply: election_pb2.LeaderResponse = await member.call(
        ELECTION["Leader"], election_pb2.LeaderRequest(name=b"e")
    )
    return reply.kv.value


async def test_a_proclamation_without_a_lease_keeps_the_leaders_lease(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        lease = await grant(member)
        leader = await campaign(member, b"one", lease)
        leader.ClearField("lease")
        await member.call(ELECTION["Proclaim"], election_pb2.ProclaimRequest(leader=leader, value=b"two"))
        assert await leader_value(member) == b"two"
        await revoke(member, lease)
        with pytest.raises(Status, match=NO_LEADER_TEXT):
            await leader_value(member)


async def test_an_election(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        first, second, third = members.all
        seen: list[bytes] = []

        async def observe() -> None:
            request = election_pb2.LeaderRequest(name=b"e")
            async with third.channel.stream(ELECTION["Observe"], request) as stream:
                while True:
                    seen.extend(reply.kv.value for reply in await stream.receive_all())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(observe)
            leader = await campaign(first, b"one", await grant(first))
            assert leader.key == b"e/%x" % leader.lease
            assert await leader_value(second) == b"one"
            await until(lambda: seen == [b"one"])
            nursery.start_soon(campaign, second, b"two", await grant(second))
            await waiting(first, b"e", 2)
            await first.call(
                ELECTION["Proclaim"], election_pb2.ProclaimRequest(leader=leader, value=b"one again")
            )
            assert await leader_value(third) == b"one again"
            await until(lambda: seen == [b"one", b"one again"])
            await first.call(ELECTION["Resign"], election_pb2.ResignRequest(leader=leader))
            await until(lambda: seen == [b"one", b"one again", b"two"])
            assert await leader_value(first) == b"two"
            nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "election"])
async def test_a_waiter_that_loses_its_lease_fails_at_once(tmp_path: Path, kind: str) -> None:
    """And never that the name is theirs; the next one gets it."""

    async def take(member: Member, lease: int) -> bytes:
        return await lock(member, b"e", lease) if kind == "lock" else (await campaign(member, b"", lease)).key

    async with serving(tmp_path, 3) as members:
        first, second, third = members.all
        held, lost = await take(first, await grant(first)), await grant(second)
        told: list[str] = []

        async def wait_in_vain() -> None:
            with pytest.raises(Status) as raised:
                await take(second, lost)
            told.append(raised.value.text)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_in_vain)
            await waiting(first, b"e", 2)
            nursery.start_soon(take, third, await grant(third))
            await waiting(first, b"e", 3)
            await revoke(first, lost)
            await until(lambda: told)
            await waiting(first, b"e", 2)
            await unlock(first, held)
        assert told == [{"lock": LOCK_EXPIRED_TEXT, "election": EXPIRED_TEXT}[kind]]


async def test_what_elections_refuse(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        leader = election_pb2.LeaderKey(name=b"e", key=b"e/1", rev=5, lease=0)
        for method, request, text in (
            ("Leader", election_pb2.LeaderRequest(name=b"e"), NO_LEADER_TEXT),
            ("Proclaim", election_pb2.ProclaimRequest(leader=leader), NOT_LEADER_TEXT),
            ("Proclaim", election_pb2.ProclaimRequest(), MISSING_LEADER_TEXT),
            ("Resign", election_pb2.ResignRequest(), MISSING_LEADER_TEXT),
        ):
            with pytest.raises(Status) as raised:
                await member.call(ELECTION[method], request)
            assert raised.value.args[:2] == (errors.UNKNOWN, text)
        await member.call(ELECTION["Resign"], election_pb2.ResignRequest(leader=leader))


async def test_a_free_lock_or_election_takes_one_transaction(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        lease = await grant(member)
        reads, index = member.node.reads.served, member.node.answered_index
        await lock(member, b"lock", lease)
        await member.call(ELECTION["Campaign"], election_pb2.CampaignRequest(name=b"election", lease=lease))
        assert (member.node.reads.served, member.node.answered_index) == (reads, index + 2)


async def test_a_key_without_a_lease_is_named_and_not_waited_for(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        await member.put(b"name/state", b"done")
        with pytest.raises(Status, match="would wait forever for the key 'name/state'") as refused:
            await lock(member, b"name")
        assert refused.value.code == errors.FAILED_PRECONDITION
        await waiting(member, b"name", 1)
