"""Leases on running nodes never expire early and always expire eventually, across changes of leader."""

import contextlib
from pathlib import Path
from unittest import mock

import pytest
import trio
from trio.testing import MockClock

from raftd.duties.lease_countdown import LeaseCountdown
from raftd.node.read import run_read
from raftd.shared import errors
from tests.integration.node.duties.lease_cluster import TTL_S, cluster_of


async def test_a_lease_expires_with_its_keys_after_its_ttl(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(2)
        assert await cluster.ask(2) in (TTL_S - 1, TTL_S)
        started = trio.current_time()
        await cluster.grant(1)
        await cluster.put(b"k", 1)
        await trio.sleep(TTL_S - 1)
        assert await cluster.ask(1) in (0, 1)
        ended = await cluster.end_of(1)
        assert TTL_S <= ended - started < TTL_S + 1
        assert not await cluster.value_is_there(b"k")
        assert await cluster.ask(1) == -1


async def test_a_renewed_lease_does_not_expire(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(1)
        for _ in range(10):
            await trio.sleep(TTL_S - 1)
            assert await cluster.ask(1, renew=True) == TTL_S
        started = trio.current_time()
        assert await cluster.end_of(1) - started >= TTL_S
        assert await cluster.ask(1, renew=True) == 0


async def test_a_new_leader_gives_every_lease_its_full_time(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """Hazard 38: the old one may have renewed it just before."""
    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(1)
        await cluster.put(b"k", 1)
        await trio.sleep(TTL_S - 0.5)
        assert await cluster.ask(1, renew=True) == TTL_S
        renewed = trio.current_time()
        await cluster.lose_leader()
        assert await cluster.value_is_there(b"k")
        ended = await cluster.end_of(1)
        assert ended - renewed >= TTL_S


async def test_a_leader_that_is_cut_off_renews_nothing(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Hazard 38: it counts its own time and cannot know that another one leads."""
    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(1, 60)
        old = await cluster.nodes.leader()
        cluster.nodes.network.isolate(old.raft.node_id)
        assert old.is_leader
        with contextlib.suppress(errors.Status):
            assert await cluster.ask(1, renew=True, node=old) is None


async def test_a_leader_that_is_cut_off_revokes_nothing(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Hazard 38: its revocation carries its term, and has no effect in a later one."""
    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(1)
        old = await cluster.lose_leader()
        for _ in range(5):
            await trio.sleep(TTL_S - 1)
            assert await cluster.ask(1, renew=True) == TTL_S
        cluster.nodes.network.isolated.discard(old.raft.node_id)
        await trio.sleep(TTL_S - 1)
        assert await cluster.ask(1, renew=True) == TTL_S


@pytest.mark.parametrize(("count", "ttl_s"), [(600, 6), pytest.param(1200, 60, marks=pytest.mark.slow)])
@pytest.mark.slow
async def test_many_leases_end_in_batches(
    tmp_path: Path, autojump_clock: MockClock, count: int, ttl_s: int
) -> None:
    async with cluster_of(tmp_path) as cluster:
        await cluster.nodes.leader()  # or each grant would poll for it
        async with trio.open_nursery() as nursery:
            for lease_id in range(1, count + 1):
                nursery.start_soon(cluster.grant, lease_id, ttl_s)
        await trio.sleep(ttl_s + 1 + ttl_s // 7)
        assert await cluster.granted_ids() == []


async def test_a_follower_says_that_it_does_not_lead(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(1)
        leader = await cluster.nodes.leader()
        for node in cluster.nodes.all:
            if node is not leader:
                assert await cluster.ask(1, renew=True, node=node) is None


async def test_the_time_that_a_new_leader_takes_to_read_the_leases_does_not_count(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    may_read = trio.Event()

    async def answered_late(*arguments):
        await may_read.wait()
        return await run_read(*arguments)

    with mock.patch("raftd.duties.leases.run_read", answered_late):
        async with cluster_of(tmp_path) as cluster:
            await cluster.grant(1)
            await trio.sleep(TTL_S)
            await cluster.grant(2)
            started = trio.current_time()
            may_read.set()
            for lease_id in (1, 2):
                assert await cluster.end_of(lease_id) - started >= TTL_S


@pytest.mark.injects_bugs
@pytest.mark.parametrize("is_after_its_work", [False, True])
@pytest.mark.parametrize("method", ["follow", "due_at_ms", "take_due", "put_back"])
async def test_leases_expire_on_time_after_an_error_in_the_countdown(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch, method: str, is_after_its_work: bool
) -> None:
    real = getattr(LeaseCountdown, method)

    def fail_once(*arguments):
        monkeypatch.setattr(LeaseCountdown, method, real)
        if is_after_its_work:
            real(*arguments)
        raise MemoryError

    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(1)
        began = {1: trio.current_time() - 0.1}
        await trio.sleep(TTL_S - 1)
        monkeypatch.setattr(LeaseCountdown, method, fail_once)
        began[2] = trio.current_time() - 0.1
        await cluster.grant(2)
        await trio.sleep(2 * TTL_S)
        assert getattr(LeaseCountdown, method) is real, "the error has struck"
        for lease_id, began_at in began.items():
            assert TTL_S <= await cluster.end_of(lease_id) - began_at < TTL_S + 2
