"""A member comes back with an older copy of its disk, such as a machine's image: it has lost entries that it
had acknowledged, and that only one other member may have."""

import pytest

from raftd.core.messages import (
    AppendEntries,
    LogEnds,
    Message,
    ReadIndexReply,
    RequestVote,
)
from tests.unit.core.cluster import ELECTION_TIMEOUT_TICKS, Cluster, entry, log_of


def put_back(cluster: Cluster, node_id: int, entries: int) -> None:
    """Restart a node with as many entries as its log had earlier."""
    disk = cluster.nodes[node_id].disk
    disk.entries = disk.entries[:entries]
    disk.applied_index = min(disk.applied_index, entries)
    cluster.crash(node_id)


def cluster_of(size: int) -> Cluster:
    """Return a cluster whose leader is 1, with five entries everywhere."""
    cluster = Cluster(size)
    cluster.elect(1)
    for _ in range(4):
        cluster.put(1)
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    assert {cluster[node_id].last_index for node_id in cluster.voters} == {5}
    return cluster


@pytest.mark.parametrize("older", [1, 3])
def test_the_next_leader_detects_an_older_copy(older: int) -> None:
    """That of the former leader too."""
    cluster = cluster_of(3)
    cluster.isolate(older)
    cluster.elect_any_but(older)
    put_back(cluster, older, 3)
    cluster.heal()
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    assert cluster[older].has_lost_entries
    assert not cluster[2].has_lost_entries


def test_an_older_copy_elects_no_node_that_lacks_its_lost_entries() -> None:
    """Entry 6 is committed by 1 and 3. Then 1 is cut off, and 3 forgets the entry: neither 2 nor 3 may lead
    until 1 is back."""
    cluster = cluster_of(3)
    cluster.lose = lambda sender, to, message: to == 2 and isinstance(message, AppendEntries)
    cluster.put(1, b"acknowledged")
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    assert cluster[1].commit_index == 6
    assert cluster[2].last_index == 5
    cluster.isolate(1)
    put_back(cluster, 3, 5)
    cluster.tick(20 * ELECTION_TIMEOUT_TICKS, 2, 3)
    assert cluster.leaders() in ([], [1])
    cluster.heal()
    cluster.elect_any()
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    assert cluster.nodes[2].committed_payloads()[-1] == b"acknowledged"


def test_a_log_with_other_entries_has_lost_some_too() -> None:
    """The older copy may be longer: with entries that another leader has replaced since."""
    cluster = Cluster(3, logs={3: log_of(1, 1, 1, 1, 1, 1, 1)})
    cluster.ask(3, 1, LogEnds(2, ((3, 6, 2),)))
    assert cluster[3].has_lost_entries
    assert cluster.ask(2, 1, LogEnds(2, ((3, 6, 2), (9, 1, 1)))) == []
    assert not cluster[2].has_lost_entries


@pytest.mark.parametrize("index", [2, 3])
def test_a_log_that_has_its_reported_end_has_lost_nothing(index: int) -> None:
    cluster = Cluster(3, logs={3: log_of(1, 1, 1)})
    cluster.ask(3, 1, LogEnds(2, ((3, index, 1),)))
    assert (cluster[3].has_lost_entries, cluster[3].has_other_history) == (False, False)


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(AppendEntries(3, 5, 2, 0, ()), id="where it ends"),
        pytest.param(AppendEntries(3, 3, 2, 0, ()), id="before"),
        pytest.param(AppendEntries(3, 2, 1, 0, (entry(3, 1), entry(4, 2))), id="an entry before"),
        pytest.param(LogEnds(3, ((2, 5, 2),)), id="how far it is"),
    ],
)
def test_a_member_with_committed_entries_that_the_others_have_lost_knows_it(message: Message) -> None:
    """Two of three came back with older copies, and continued. Only this one has what was acknowledged, so it
    must not be taken for the one that has lost entries: its data would be deleted."""
    cluster = cluster_of(3)
    assert cluster.ask(2, 3, message) == []
    assert cluster[2].has_other_history
    assert not cluster[2].has_lost_entries


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(AppendEntries(3, 2, 1, 0, (entry(3, 3),)), id="an entry"),
        pytest.param(AppendEntries(3, 3, 3, 0, ()), id="a probe"),
        pytest.param(LogEnds(3, ((3, 3, 3),)), id="the leader's end"),
        pytest.param(ReadIndexReply(3, 1, 3, refused=False), id="a read index"),
    ],
)
def test_a_newer_term_below_the_commit_index_is_proof_even_without_the_entries(message: Message) -> None:
    """After a restart, a member has no applied entry in memory."""
    cluster = cluster_of(3)
    cluster.nodes[2].disk.trim()
    cluster.crash(2)
    cluster.ask(2, 3, AppendEntries(3, 2, 1, 0, ()))
    assert not cluster[2].has_other_history
    assert cluster.ask(2, 3, message) == []
    assert cluster[2].has_other_history


def test_a_candidate_that_has_lost_entries_gets_no_vote_even_from_a_shorter_log() -> None:
    cluster = Cluster(terms={2: 1})
    cluster.ask(2, 1, LogEnds(1, ((3, 5, 1),)))
    assert [cluster.ask(2, 3, RequestVote(2, last, 1, False, True))[0].granted for last in (4, 5)] == [
        False,
        True,
    ]


def test_the_known_ends_are_sent_by_a_new_leader_and_on_a_new_stream() -> None:
    cluster, senders = Cluster(), []
    cluster.elect(1)
    cluster.tick(20)
    cluster.lose = lambda sender, _, message: isinstance(message, LogEnds) and senders.append(sender)
    cluster[1].on_stream_restored(3)
    cluster.elect(2)
    assert senders == [1, 2, 2]
