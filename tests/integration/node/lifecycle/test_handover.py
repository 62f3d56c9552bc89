"""A leader that stops transfers its leadership first."""

import pytest
import trio

from raftd.core.messages import AppendEntriesReply, TimeoutNow
from raftd.duties.leader_priority import LeaderPriority
from raftd.serving.process.daemon import EXIT_OK
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until


@pytest.fixture
def patient(monkeypatch):
    """Let a stopping leader outwait the test, so that the machine's speed does not matter."""
    monkeypatch.setattr("raftd.lifecycle.server.HANDOVER_S", 2 * BOUND_S)


async def stop_until_aborted(leader):
    """Begin to stop the leader, and wait until Raft has aborted its first transfer."""
    changes = leader.node.leader_changes
    leader.process.shutdown_requested.set()
    await until(lambda: leader.node.leader_changes > changes)


async def successor_of(old):
    """Wait until the member has ended, and return the id of the leader that it knew last."""
    with trio.fail_after(BOUND_S):
        await old.ended.wait()
    assert old.status == EXIT_OK
    return old.node.soft_state.leader


async def test_a_leader_that_stops_hands_over(tmp_path, patient):
    async with serving(tmp_path, 3) as members:
        old = await members.leader()
        term = old.node.raft.term
        await old.put(b"k", b"v")
        await old.stop()
        new = await members.leader()
        assert await successor_of(old) == new.node.raft.node_id
        assert new.node.raft.term == term + 1, "nobody waited for an election"
        assert await new.get(b"k") == b"v"
        members.start(old)
        await old.process.is_ready.wait()
        assert await old.get(b"k") == b"v"


@pytest.mark.interpreted
async def test_the_handover_is_retried_if_timeout_now_is_lost(tmp_path, patient):
    async with serving(tmp_path, 3) as members:
        old, followers = await members.leader(), await members.followers()
        old.kept_back.add(TimeoutNow)
        await stop_until_aborted(old)
        old.kept_back.clear()
        assert await successor_of(old) in [it.node.raft.node_id for it in followers]


@pytest.mark.interpreted
async def test_the_handover_is_retried_if_the_followers_catch_up_late(tmp_path, patient):
    async with serving(tmp_path, 3) as members:
        old, followers = await members.leader(), await members.followers()
        await members.register_sessions()
        for follower in followers:
            follower.kept_back.add(AppendEntriesReply)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(old.put, b"k", b"v")
            await until(lambda: old.node.proposals)
            await stop_until_aborted(old)
            for follower in followers:
                follower.kept_back.clear()
        assert await successor_of(old) in [it.node.raft.node_id for it in followers]
        assert await followers[0].get(b"k") == b"v"


async def test_the_handover_skips_a_preferred_successor_that_stalls(tmp_path, patient, monkeypatch):
    async with serving(tmp_path, 3) as members:
        old, (stalled, other) = await members.leader(), await members.followers()
        monkeypatch.setattr(LeaderPriority, "successor", lambda self: stalled.node.raft.node_id)
        stalled.kept_back.add(AppendEntriesReply)
        await old.put(b"k", b"v")
        await stop_until_aborted(old)
        assert await successor_of(old) == other.node.raft.node_id
