"""What a node reports to the core beside Raft's messages, and what it asks of it, in each role."""

import pytest

from raftd.core.messages import AppendEntries, AppendEntriesReply, Heartbeat, HeartbeatReply
from tests.unit.core.cluster import ELECTION_TIMEOUT_TICKS, Cluster, log_of


@pytest.fixture
def cluster():
    made = Cluster()
    made.elect(1)
    return made


def test_a_commit_is_learned_only_for_the_very_entry():
    follower = Cluster(logs={2: log_of(1, 1, 2)})[2]
    reports = [(2, 2), (4, 2), (2, 1), (1, 1)]
    assert [follower.learn_commit(*entry) for entry in reports] == [False, False, True, True]
    assert (follower.commit_index, follower.commit_term) == (2, 1)


@pytest.mark.parametrize(
    "report",
    [
        lambda raft: raft.step(1, Heartbeat(1, 9, 1)),
        lambda raft: raft.step(3, AppendEntries(2, 1, 2, 0, ())),
        lambda raft: raft.step(3, Heartbeat(1, 0, 1)),
        lambda raft: raft.on_peer_ahead(1),
    ],
    ids=["lost entries", "other history", "second leader", "split off"],
)
def test_no_contradiction_escapes_the_quick_check(cluster, report):
    assert not cluster[2].may_have_contradiction
    report(cluster[2])
    assert cluster[2].may_have_contradiction


@pytest.mark.parametrize("node_id", [1, 2], ids=["leader", "follower"])
def test_reports_about_a_node_that_is_no_member_change_nothing(cluster, node_id):
    raft = cluster[node_id]
    raft.expedite(9)
    raft.on_stream_restored(9)
    assert not raft.can_defer(9, HeartbeatReply(1, 1))
    assert not raft.has_ready()
    assert raft.is_tick_due


def test_a_reply_that_somebody_waits_for_is_not_deferred(cluster):
    leader, index = cluster[1], cluster.put(1).index
    cluster.collect_messages()
    assert not leader.can_defer(2, AppendEntriesReply(1, True, index, 0, 0, 0))
    assert [
        leader.can_defer(2, HeartbeatReply(1, 1, has_waiting_clients))
        for has_waiting_clients in (False, True)
    ] == [
        True,
        False,
    ]
    cluster.read(1, 7)
    cluster.collect_messages()
    assert not leader.can_defer(2, HeartbeatReply(1, 2))


def test_a_leader_awaits_its_disk_when_that_completes_the_majority(cluster):
    assert [cluster[it].is_awaiting_own_disk() for it in (1, 2)] == [False, True]
    cluster.isolate(3)
    cluster.nodes[1].disk.is_held = True
    cluster.put(1)
    cluster.stabilize()
    assert cluster[1].is_awaiting_own_disk()


def test_a_leader_that_steps_down_has_its_successor_campaign(cluster):
    cluster[1].step_down(2)
    assert not cluster.leaders()
    cluster.stabilize()
    assert cluster.leaders() == [2]


@pytest.mark.parametrize(
    ("node", "peers"), [pytest.param(1, [2, 3], id="a leader"), pytest.param(2, [1], id="a follower")]
)
def test_the_peers_that_a_node_expects_are_quiet_after_a_third_of_the_timeout(cluster, node, peers):
    cluster[node].advance_clock(ELECTION_TIMEOUT_TICKS // 3 - 1)
    assert cluster[node].quiet_peers() == []
    cluster[node].advance_clock(1)
    assert cluster[node].quiet_peers() == peers


def test_a_node_without_a_leader_expects_nobody():
    leaderless = Cluster()[1]
    leaderless.advance_clock(ELECTION_TIMEOUT_TICKS // 3)
    assert leaderless.quiet_peers() == []


def test_data_that_keep_moving_count_as_contact(cluster):
    third = ELECTION_TIMEOUT_TICKS // 3
    cluster.isolate(1)
    for _ in range(10):
        cluster.tick(third)
        for raft in map(cluster.__getitem__, cluster.voters):
            for peer in raft.quiet_peers():
                raft.on_data_progress(peer)
    assert [cluster[it].leader for it in cluster.voters] == [1, 1, 1]
