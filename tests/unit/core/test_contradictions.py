"""No message that contradicts Raft's safety is just dropped: the node stops, or it reports the message."""

import pytest

from raftd.core.messages import AppendEntriesReply, Heartbeat, HeartbeatReply, LogEnds
from tests.unit.core.cluster import ELECTION_TIMEOUT_TICKS, Cluster, log_of


def led_by_1(size, **options):
    cluster = Cluster(size, **options)
    cluster.elect(1)
    cluster.put(1)
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    return cluster


@pytest.mark.parametrize("node", [1, 2])
def test_the_side_with_a_quorum_reports_a_second_leader_and_continues(node):
    cluster = led_by_1(3)
    for _ in range(2):
        assert cluster.ask(node, 3, Heartbeat(1, 0, 1)) == []
    assert cluster[node].contradictions == ["second leader in one term"]
    assert not cluster[node].has_split_off


@pytest.mark.parametrize("node", [1, 2])
def test_the_side_without_a_quorum_never_follows_the_second_leader(node):
    cluster = led_by_1(3)
    cluster.isolate(node)
    cluster.tick(2 * ELECTION_TIMEOUT_TICKS, node)
    assert cluster.ask(node, 3, Heartbeat(1, 0, 1)) == []
    assert (cluster[node].leader, cluster[node].has_split_off) == (None, True)


@pytest.mark.parametrize("node", [1, 2])
def test_the_side_with_the_older_members_yields_to_the_second_leader(node):
    cluster = led_by_1(3)
    cluster[node].on_peer_ahead(50)
    assert not cluster[node].has_split_off, "it may merely be behind"
    cluster.ask(node, 3, Heartbeat(1, 0, 1))
    assert cluster[node].has_split_off


def test_an_only_voter_cannot_have_missed_a_change():
    cluster = Cluster(1)
    cluster[1].on_peer_ahead(50)
    assert cluster[1].has_split_off


def test_a_node_has_split_off_once_it_commits_another_entry_in_the_place_of_a_change():
    cluster = led_by_1(3)
    cluster[1].on_peer_ahead(cluster[1].last_index + 1)
    assert not cluster[1].has_split_off
    cluster.put(1)
    cluster.stabilize()
    assert cluster[1].has_split_off


def test_an_acknowledgement_of_entries_that_were_never_sent_is_reported():
    cluster = led_by_1(3)
    cluster.ask(1, 2, AppendEntriesReply(1, True, 50, 0, 0, 0))
    assert cluster[1].contradictions == ["acknowledgement beyond the log"]


def test_an_older_copy_that_has_committed_entries_of_its_own_keeps_them():
    cluster = led_by_1(3, logs={it: log_of(1, 2) for it in (1, 2, 3)})
    cluster.ask(2, 3, LogEnds(9, ((2, 50, 2),)))
    assert (cluster[2].has_other_history, cluster[2].has_lost_entries) == (True, False)


def test_the_refusal_of_an_old_heartbeat_confirms_no_round_of_the_new_term():
    cluster = led_by_1(3, logs={it: log_of(1) for it in (1, 2, 3)})
    assert cluster.ask(2, 1, Heartbeat(1, 0, 7)) == [HeartbeatReply(2, 0)]
