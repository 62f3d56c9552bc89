"""Long leases keep their age across changes of leader, never end early, and cost few log entries."""

import math
from functools import partial

import pytest
import trio

from raftd.duties.lease_countdown import RENEWAL_WINDOW_MS, LeaseCountdown
from raftd.kv.schema.lease_rows import SHORT_TTL_MAX_S, Lease, LeaseChange
from raftd.node.clocks import ClusterClock
from raftd.serving.frontend.backend import PENDING_TTL
from tests.integration.node.duties.lease_cluster import cluster_of

TTL_S = 1000
WINDOW_S = RENEWAL_WINDOW_MS // 1000


async def let_pass(cluster, seconds):
    """Only the leader's clock jumps, so the others learn of it from the log alone."""
    await trio.sleep(0.2)
    (await cluster.nodes.leader()).advance_cluster_time(seconds * 1000)
    await trio.sleep(2)


async def change_leader(cluster):
    old = await cluster.lose_leader()
    cluster.nodes.network.isolated.discard(old.node_id)


async def test_only_a_renewed_lease_starts_over(tmp_path, autojump_clock):
    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(1, TTL_S)
        await let_pass(cluster, 200)
        for lease in (2, 3):
            await cluster.grant(lease, TTL_S)
        await let_pass(cluster, 400)
        assert await cluster.ask(3, renew=True) == TTL_S
        await cluster.lose_leader()
        for lease, due_s in {1: 395, 2: 597, 3: 999}.items():
            assert due_s <= await cluster.ask(lease) <= min(due_s + 60, TTL_S)


async def test_a_lease_ages_although_no_leader_lasts(tmp_path, autojump_clock):
    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(1, TTL_S)
        await let_pass(cluster, 100)
        await change_leader(cluster)
        before_s = await cluster.ask(1)
        for _ in range(5):
            await trio.sleep(5)
            await change_leader(cluster)
        assert await cluster.ask(1) <= before_s - 12


async def test_a_renewal_that_is_not_committed_is_not_acknowledged(tmp_path, autojump_clock, monkeypatch):
    async with cluster_of(tmp_path) as cluster:
        await cluster.grant(1, TTL_S)
        await let_pass(cluster, 100)
        monkeypatch.setattr((await cluster.nodes.leader()).proposals, "propose", lambda *_, **__: None)
        for _ in range(2):
            assert await cluster.ask(1, renew=True) == PENDING_TTL


@pytest.mark.parametrize(("ttl_s", "entries"), [(SHORT_TTL_MAX_S, 0), (SHORT_TTL_MAX_S + 1, 1)])
async def test_renewals_within_a_window_share_one_entry(tmp_path, autojump_clock, ttl_s, entries):
    async with cluster_of(tmp_path) as cluster:
        leader = await cluster.nodes.leader()
        await cluster.grant(1, ttl_s)
        await let_pass(cluster, WINDOW_S + 10)
        index = leader.last_index
        for _ in range(20):
            assert await cluster.ask(1, renew=True) == ttl_s
        assert leader.last_index - index == entries


@pytest.mark.parametrize(("ttl_s", "entries"), [(SHORT_TTL_MAX_S, 0), (TTL_S, 2)])
async def test_idle_leases_cost_an_entry_per_interval(tmp_path, autojump_clock, ttl_s, entries):
    async with cluster_of(tmp_path) as cluster:
        leader = await cluster.nodes.leader()
        for lease in range(1, 20):
            await cluster.grant(lease, ttl_s)
        await let_pass(cluster, 20)
        index = leader.last_index
        await trio.sleep(30)
        assert leader.last_index - index == entries


@pytest.mark.parametrize("after_ms", [0, RENEWAL_WINDOW_MS, RENEWAL_WINDOW_MS + 1])
def test_a_renewal_is_recorded_exactly_if_a_new_leader_would_miss_it(after_ms):
    lease = Lease(1, TTL_S, 1, renewed_ms=5000)
    now_ms = 5000 + after_ms
    countdown = LeaseCountdown([], 0, 0)
    countdown.follow(LeaseChange(lease, granted=True), 5000)
    would_miss = LeaseCountdown([lease], now_ms, 0, 0).due_at_ms() < now_ms + TTL_S * 1000
    assert countdown.unrecorded([1, 1, 2], now_ms) == [1] * would_miss
    countdown.follow(LeaseChange(lease, granted=False), now_ms)
    assert not countdown.has_long_leases


async def test_cluster_time_continues_from_the_log_alone(autojump_clock):
    """Any other time could lie far ahead of the renewals that the leaders in between have recorded."""
    clock = ClusterClock(0)
    clock.start()
    clock.on_elected()
    await trio.sleep(100)
    clock.on_noop_applied()
    clock.on_step_down()
    clock.on_applied(7000)
    await trio.sleep(100)
    assert clock.now_ms() == 7000
    clock.on_elected()
    clock.on_noop_applied()
    assert clock.now_ms() == 7000


async def test_a_renewal_that_waits_for_a_commit_holds_up_no_other(tmp_path, autojump_clock, monkeypatch):
    async with cluster_of(tmp_path) as cluster:
        leader = await cluster.nodes.leader()
        await cluster.grant(1, TTL_S)
        await let_pass(cluster, 100)
        await cluster.grant(2, SHORT_TTL_MAX_S)
        renew = partial(cluster.leases[leader].times, [1, 2], renew=True, deadline=math.inf)
        with monkeypatch.context() as slow_disks:
            slow_disks.setattr(leader.proposals, "propose", lambda *_, **__: None)
            with trio.fail_after(0.2):
                assert await renew() == [PENDING_TTL, SHORT_TTL_MAX_S]
            await trio.sleep(5)
        await trio.sleep(1)
        index = leader.last_index
        assert await renew() == [TTL_S, SHORT_TTL_MAX_S]
        assert leader.last_index == index


async def test_renewals_on_full_disks_take_one_entry_and_survive_the_leader(tmp_path, autojump_clock):
    async with cluster_of(tmp_path) as cluster:
        leader, leases = await cluster.nodes.leader(), range(1, 9)
        for lease in leases:
            await cluster.grant(lease, TTL_S)
        await let_pass(cluster, 100)
        leader.reserve.set_in_use(True)
        index = leader.last_index
        for lease in [*leases, *leases]:
            await trio.sleep(4)
            assert await cluster.ask(lease, renew=True) == TTL_S
        assert leader.last_index == index + 1
        leader.reserve.set_in_use(False)
        await cluster.put(b"k", 0)
        await cluster.lose_leader()
        assert await cluster.ask(leases[-1]) >= TTL_S - 2


async def test_leases_expire_on_full_disks_in_ever_fewer_entries(tmp_path, autojump_clock):
    async with cluster_of(tmp_path) as cluster:
        leader, began = await cluster.nodes.leader(), trio.current_time()
        for ttl_s in range(20, 40):
            await cluster.grant(ttl_s, ttl_s)
        leader.reserve.set_in_use(True)
        index = leader.last_index
        await trio.sleep(40)
        for ttl_s in range(20, 40):
            assert ttl_s <= await cluster.end_of(ttl_s) - began <= 1.25 * ttl_s + 1
        assert leader.last_index - index <= 5
