"""Changes of the members, one at a time (thesis §4; hazards 42, 44, 45, 50)."""

from collections.abc import Sequence

import pytest

from raftd.core.members import Members
from raftd.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    Heartbeat,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raftd.core.proposal import ChangeInProgress, NotLeader, Proposed
from raftd.core.ready import Role
from tests.unit.core.cluster import ELECTION_TIMEOUT_TICKS, Cluster, entry


def payload(voters: Sequence[int], learners: Sequence[int] = ()) -> bytes:
    return b"%s/%s" % (bytes(voters), bytes(learners))


def read_members(payload: bytes) -> Members:
    voters, _, learners = payload.partition(b"/")
    return Members(tuple(voters), tuple(learners))


def growing(current: Sequence[int], size: int) -> Cluster:
    """Nodes 1 … size, of which `current` are the members so far; the others are there and know the same."""
    cluster = Cluster(size, read_members=read_members)
    others = tuple(node_id for node_id in cluster.voters if node_id not in current)
    for node_id in cluster.voters:
        replica = cluster[node_id]._replica
        replica.members._changes = [(0, Members(tuple(current)))]
        replica._on_members_changed()
        for other in others:
            cluster[node_id].admit(other)
        for member in current:
            cluster[node_id].admit(member)
    return cluster


def change(cluster: Cluster, leader: int, voters: Sequence[int], learners: Sequence[int] = ()) -> None:
    assert isinstance(cluster[leader].change_members(payload(voters, learners)), Proposed)


def test_a_change_counts_once_it_is_appended() -> None:
    """ "A server always uses the latest configuration in its log, regardless of whether the entry is
    committed." """
    cluster = growing([1], 3)
    cluster.elect(1)
    change(cluster, 1, [1, 2])
    assert cluster[1].voters == (1, 2)
    cluster.isolate(2)
    cluster.tick(1)
    assert cluster[1].commit_index == 1
    cluster.heal()
    cluster.tick(40)
    assert cluster[1].commit_index == 2
    assert cluster[2].voters == (1, 2)


def test_a_new_member_gets_the_whole_log() -> None:
    cluster = growing([1, 2], 3)
    cluster.elect(1)
    for _ in range(5):
        cluster.put(1)
    change(cluster, 1, [1, 2], [3])
    cluster.tick(40)
    assert cluster.nodes[3].committed_payloads() == [b"x"] * 5
    change(cluster, 1, [1, 2, 3])
    cluster.tick(40)
    assert {cluster[node_id].voters for node_id in cluster.voters} == {(1, 2, 3)}


def test_a_learner_counts_nowhere() -> None:
    """Neither for commits, nor for reads, nor for the leader's contact with a majority."""
    cluster = growing([1, 2], 3)
    cluster.elect(1)
    change(cluster, 1, [1, 2], [3])
    cluster.tick(40)
    cluster.isolate(2)
    committed = cluster[1].commit_index
    cluster.put(1)
    cluster.read(1, 7)
    cluster.read(3, 8)
    cluster.tick(10)
    assert cluster[1].commit_index == committed
    assert not [read for node_id in (1, 3) for read in cluster.nodes[node_id].reads if read.index is not None]
    cluster.tick(2 * ELECTION_TIMEOUT_TICKS)
    assert cluster.leaders() == []


def test_a_learner_seeks_no_election_and_takes_no_leadership() -> None:
    cluster = growing([1, 2], 3)
    cluster.elect(1)
    change(cluster, 1, [1, 2], [3])
    cluster.tick(40)
    cluster.isolate(1, 2)
    for _ in range(5 * ELECTION_TIMEOUT_TICKS):
        cluster[3].tick()
    assert cluster.role(3) is Role.FOLLOWER
    cluster[3].step(1, TimeoutNow(cluster[3].term))
    assert cluster.role(3) is Role.FOLLOWER
    cluster.heal()
    assert not cluster[1].transfer_leadership(3)


def test_a_learner_forgets_a_silent_leader_and_finds_it_again():
    cluster = growing([1, 2], 3)
    cluster.elect(1)
    change(cluster, 1, [1, 2], [3])
    cluster.tick(5 * ELECTION_TIMEOUT_TICKS)
    assert cluster[3].leader == 1
    cluster.isolate(3)
    cluster.tick(2 * ELECTION_TIMEOUT_TICKS)
    assert cluster[3].leader is None
    cluster.heal()
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    assert cluster[3].leader == 1


def test_a_learners_vote_does_not_count() -> None:
    cluster = growing([1, 2], 3)
    cluster.elect(1)
    change(cluster, 1, [1, 2], [3])
    cluster.tick(40)
    cluster.isolate(1)
    for _ in range(3 * ELECTION_TIMEOUT_TICKS):
        if cluster.role(2) is Role.PRE_CANDIDATE:
            break
        cluster[2].tick()
    cluster[2].step(3, RequestVoteReply(cluster[2].term + 1, True, True))
    assert cluster.role(2) is Role.PRE_CANDIDATE


def test_one_change_at_a_time() -> None:
    """§4.1, and its correction: not before an entry of the leader's own term is committed."""
    cluster = growing([1, 2], 4)
    cluster.isolate(2)
    cluster.expire_election_timer(1)
    assert isinstance(cluster[1].change_members(payload([1, 2, 3])), NotLeader)
    cluster.heal()
    cluster.elect(1)
    cluster.isolate(1)
    change(cluster, 1, [1, 2, 3])
    assert isinstance(cluster[1].change_members(payload([1, 2, 3, 4])), ChangeInProgress)
    cluster.heal()
    cluster.tick(40)
    change(cluster, 1, [1, 2, 3, 4])


def test_a_new_leader_waits_for_its_first_entry() -> None:
    cluster = growing([1, 2, 3], 4)
    cluster.lose = lambda sender, to, message: isinstance(message, AppendEntriesReply)
    cluster.elect(1)
    assert isinstance(cluster[1].change_members(payload([1, 2, 3, 4])), ChangeInProgress)


def test_a_truncated_change_no_longer_counts() -> None:
    cluster = growing([1, 2, 3], 4)
    cluster.elect(1)
    cluster.isolate(1)
    change(cluster, 1, [1, 2, 3, 4])
    assert cluster[1].voters == (1, 2, 3, 4)
    cluster.tick(1)
    other = cluster.elect_any_but(1, 4)
    cluster.put(other)
    cluster.heal()
    cluster.tick(2 * ELECTION_TIMEOUT_TICKS)
    assert {cluster[node_id].voters for node_id in (1, 2, 3)} == {(1, 2, 3)}
    assert cluster[1].members_changed_at == 0


def test_a_member_leads_although_a_log_contains_its_removal() -> None:
    """Until the removal is committed, a new leader may cut it, and that may be the very member."""
    cluster = Cluster(3, read_members=read_members)
    cluster.elect(2)
    cluster.isolate(2)
    change(cluster, 2, [2, 3])
    cluster.elect_any_but(2)
    cluster.tick(2 * ELECTION_TIMEOUT_TICKS)
    cluster.elect(1)
    cluster.heal()
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    assert (cluster.leaders(), cluster[2].leader) == ([1], 1)
    assert cluster[2].voters == (1, 2, 3)


def test_a_member_is_an_unknown_node_once_its_removal_is_committed() -> None:
    cluster = Cluster(3, read_members=read_members)
    cluster.elect(1)
    change(cluster, 1, [1, 2])
    cluster.tick(40)
    for node_id in (1, 2):
        request = RequestVote(cluster[node_id].term + 1, 9, 9, False, True)
        assert cluster.ask(node_id, 3, request) == []
        assert cluster.ignored(node_id)["unknown sender"] >= 1


def test_a_leader_refuses_reads_of_a_node_that_it_no_longer_counts() -> None:
    """It follows this leader for a while yet, and this leader has admitted it once."""
    cluster = Cluster(3, read_members=read_members)
    cluster.elect(1)
    cluster[1].admit(3)
    cluster.isolate(2)
    change(cluster, 1, [1, 2])
    assert cluster.ask(1, 3, ReadIndex(cluster[1].term, 7)) == [ReadIndexReply(cluster[1].term, 7, 0, True)]


def test_a_removed_member_is_not_needed_and_disturbs_nobody() -> None:
    cluster = growing([1, 2, 3], 3)
    cluster.elect(1)
    change(cluster, 1, [1, 2])
    cluster.tick(5)
    assert [status.node_id for status in cluster[1].status().followers] == [2]
    term = cluster[1].term
    cluster.put(1)
    cluster.tick(3 * ELECTION_TIMEOUT_TICKS)
    assert (cluster.leader(), cluster[1].term) == (1, term)


@pytest.mark.parametrize("sender", [3, 4])
def test_answers_of_former_members_are_ignored(sender: int) -> None:
    cluster = growing([1, 2, 3], 4)
    cluster.elect(1)
    change(cluster, 1, [1, 2])
    cluster.tick(5)
    last_index = cluster[1].last_index
    cluster[1].step(sender, AppendEntriesReply(cluster[1].term, True, last_index, 0, 0, 0))
    cluster[1].on_log_loaded(sender, 1, [Entry(1, 1, EntryKind.NOOP, b"")])
    cluster[1].on_log_trimmed(sender, 1, 1)
    assert cluster.ignored(1)["unknown sender"] >= 1


def test_members_are_those_of_the_log_after_a_restart() -> None:
    cluster = growing([1, 2, 3], 3)
    cluster.elect(1)
    change(cluster, 1, [1, 2])
    cluster.collect_messages()
    cluster.crash(1)
    assert cluster[1].voters == (1, 2)


def test_a_member_whose_removal_is_truncated_is_asked_for_its_vote_again() -> None:
    cluster = Cluster(read_members=read_members)
    cluster.ask(2, 1, AppendEntries(1, 0, 0, 0, (Entry(1, 1, EntryKind.MEMBERSHIP, payload([1, 2])),)))
    cluster.ask(2, 3, AppendEntries(2, 0, 0, 0, (entry(1, 2),)))
    cluster.expire_election_timer(2)
    assert len(cluster.sent(RequestVote)) == 2


def test_a_repeated_append_brings_no_earlier_members_back() -> None:
    cluster = Cluster(read_members=read_members)
    changes = [Entry(at, 1, EntryKind.MEMBERSHIP, payload(it)) for at, it in ((1, [1, 2]), (2, [1, 2, 4]))]
    for count in (2, 1):
        cluster.ask(2, 1, AppendEntries(1, 0, 0, 0, tuple(changes[:count])))
    assert cluster[2].voters == (1, 2, 4)


def test_a_leader_that_the_log_does_not_name_yet_is_followed_once_it_is_admitted() -> None:
    cluster = Cluster()
    assert not cluster.ask(2, 9, Heartbeat(1, 0, 1))
    cluster[2].admit(9)
    assert cluster.ask(2, 9, Heartbeat(1, 0, 1))


def test_a_change_keeps_what_the_leader_knows_of_the_other_members() -> None:
    cluster = growing([1, 2], 3)
    cluster.elect(1)
    change(cluster, 1, [1, 2], [3])
    assert [it.match_index for it in cluster[1].status().followers] == [1, 0]
