"""--leader-priority, and the advice on timers."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import structlog
import trio

from raftd.core.messages import AppendEntriesReply
from raftd.duties.leader_priority import (
    FLAPPING_FAILURES,
    FLAPPING_S,
    PRIORITY_STABLE_S,
    Health,
    LeaderPriority,
)
from raftd.duties.timer_advice import TimerAdvice
from raftd.shared.histogram import Histogram
from raftd.shared.limits import CHECK_S
from tests.support.nodes.serving import serving
from tests.support.waiting import until


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr("raftd.duties.leader_priority.CHECK_S", 0.02)
    monkeypatch.setattr("raftd.duties.leader_priority.PRIORITY_STABLE_S", 0.1)
    monkeypatch.setattr(
        "raftd.duties.leader_priority.FLAPPING_FAILURES", 1000
    )  # a busy machine makes members look unhealthy


async def start(members, *priorities):
    for member, priority in zip(members.all, priorities, strict=True):
        member.configuration = replace(member.configuration, leader_priority=priority)
        members.start(member)
    for member in members.all:
        await member.process.is_ready.wait()


@pytest.mark.slow
async def test_the_highest_healthy_priority_leads_and_the_arbiter_comes_last(tmp_path, quick):
    async with serving(tmp_path, 3, started=0) as members:
        arbiter, middle, preferred = members.all
        await start(members, -1, 0, 5)
        await until(lambda: preferred.node.is_leader)
        await preferred.stop()
        await until(lambda: middle.node.is_leader)
        await arbiter.put(b"k", b"v")
        members.start(preferred)
        await preferred.process.is_ready.wait()
        await until(lambda: preferred.node.is_leader)
        for member in members.all:
            member.process.shutdown_forced = True
            await member.stop()


async def test_a_member_that_lags_is_not_handed_over_to(tmp_path, quick, monkeypatch):
    monkeypatch.setattr("raftd.duties.leader_priority.PRIORITY_STABLE_S", 3600.0)
    async with serving(tmp_path, 3) as members:
        leader, (lagging, other) = await members.leader(), await members.followers()
        lagging.kept_back.add(AppendEntriesReply)
        await leader.put(b"k", b"v")
        duty = leader.server.duties.priority
        await until(lambda: duty._caught_up() == [other.node.raft.node_id])
        monkeypatch.setattr(
            duty._links, "priorities", lambda: {lagging.node.raft.node_id: 9, other.node.raft.node_id: 1}
        )
        await until(lambda: not duty._health[lagging.node.raft.node_id].is_stable(trio.current_time() + 3600))
        monkeypatch.setattr("raftd.duties.leader_priority.PRIORITY_STABLE_S", 0.0)
        with structlog.testing.capture_logs() as log:
            await until(lambda: other.node.is_leader)
        handed_to = {line["member"] for line in log if line["event"].startswith("transferring leadership")}
        assert handed_to == {f"{other.node.raft.node_id:x}"}


def test_a_member_that_flaps_is_not_stable_until_its_failures_are_old():
    health, now = Health(), 0.0
    for _ in range(FLAPPING_FAILURES):
        health.note(now, is_healthy=True)
        assert not health.is_stable(now + PRIORITY_STABLE_S - 1)
        now += 60
        assert health.is_stable(now)
        for _ in range(5):  # one outage
            health.note(now, is_healthy=False)
    health.note(now, is_healthy=True)
    assert not health.is_stable(now + 600)
    assert health.is_stable(now + FLAPPING_S)


async def test_the_leader_logs_once_why_it_passes_over_a_flapping_member(autojump_clock):
    node = SimpleNamespace(name_of=lambda member: f"n{member}")
    duty = LeaderPriority(node, SimpleNamespace(priorities=lambda: {2: 1, 3: 0}), 0, 300)
    duty._check_health = lambda: [2, 3]
    for member in (2, 3):
        duty._health[member] = health = Health(healthy_since=trio.current_time())
        health.failures.extend([trio.current_time()] * FLAPPING_FAILURES)
    with structlog.testing.capture_logs() as log, trio.move_on_after(60):
        await duty.run()
    (line,) = log
    assert "flapping" in line["event"]
    assert line["name"] == "n2"
    assert line["retry_in_s"] == pytest.approx(FLAPPING_S, abs=CHECK_S + 1)


@pytest.mark.parametrize(
    ("round_trip_s", "syncs_s", "timeout_ms", "advice"),
    [
        (0.04, [0.005] * 100, 300, None),
        (0.002, [0.005] * 100 + [1.0], 300, None),
        (0.15, [], 300, "--heartbeat-interval 150 --election-timeout 1500"),
        (0.15, [], 1500, None),
        (0.002, [0.4] * 10, 300, "--heartbeat-interval 110 --election-timeout 1100"),
        (0.002, [0.4] * 10, 1100, None),
    ],
)
async def test_timers_are_advised(autojump_clock, round_trip_s, syncs_s, timeout_ms, advice):
    links = SimpleNamespace(round_trips_s=lambda: {2: round_trip_s}, connected=lambda: {2: True})
    duty = TimerAdvice(links, syncs := Histogram(), timeout_ms)
    for sync_s in syncs_s:
        syncs.observe(sync_s)
    with structlog.testing.capture_logs() as log, trio.move_on_after(600):
        await duty.run()
    assert [line["event"].partition(" set ")[2] for line in log] == ([advice] if advice else [])
