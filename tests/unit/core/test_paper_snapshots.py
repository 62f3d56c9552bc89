"""Snapshots: section 7 of the Raft paper, as far as the core takes part.

The leader only says where its log begins. The follower's node fetches the state, installs it, and starts a
new core from it; `Cluster.install_snapshot` stands for that.
"""

import pytest

from raftd.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    HardState,
    Heartbeat,
    LogStart,
    RequestVote,
)
from raftd.core.progress import ProgressState
from raftd.core.ready import LogRead, Role
from tests.unit.core.cluster import ELECTION_TIMEOUT_TICKS, Cluster, entry, log_of

RETRY_TICKS = 30


def lagging_follower(**options: int) -> Cluster:
    """Node 3 misses the entries 2 … 6 of term 1, and the others have trimmed their logs up to 6."""
    cluster = Cluster(3, log_cache_bytes=0, append_retry_ticks=RETRY_TICKS, **options)
    cluster.elect(1)
    cluster.isolate(3)
    for payload in (b"a", b"b", b"c", b"d", b"e"):
        cluster.put(1, payload)
        cluster.stabilize()
    for node_id in (1, 2):
        assert cluster.nodes[node_id].disk.applied_index == 6
        cluster.nodes[node_id].disk.trim()
    cluster.heal()
    return cluster


def state_of(cluster: Cluster, follower: int) -> ProgressState:
    """How the leader sends to a follower."""
    followers = cluster[cluster.leader()].status().followers
    return next(each.state for each in followers if each.node_id == follower)


def follower_with(*terms: int, term: int) -> Cluster:
    """Node 2 with a log of these terms, of which nothing is known to be committed."""
    return Cluster(3, logs={2: log_of(*terms)}, terms={2: term})


# The leader.


def test_a_follower_behind_the_log_is_notified_and_asks_for_a_snapshot() -> None:
    """ "The leader must occasionally send snapshots to followers that lag behind. This happens when the
    leader has already discarded the next log entry that it needs to send to a follower." (§7)"""
    cluster = lagging_follower()
    cluster[1].on_stream_restored(3)
    assert cluster.sent(LogStart) == [LogStart(1, 6, 1)]
    cluster.stabilize()
    assert cluster.snapshots_wanted(3) == [1]
    assert state_of(cluster, 3) is ProgressState.SNAPSHOT


def test_a_follower_that_lacks_nothing_but_trimmed_entries_before_is_served_from_the_log() -> None:
    """The entry before the first one may be gone: its term is known."""
    cluster = lagging_follower()
    cluster.nodes[1].disk.base_index = 1
    cluster[1].on_stream_restored(3)
    cluster.stabilize()
    assert cluster.snapshots_wanted(3) == []
    cluster.assert_logs_equal()


def test_no_entries_go_to_a_follower_that_needs_a_snapshot() -> None:
    """Nor is the disk asked again for each new entry."""
    cluster = lagging_follower()
    cluster[1].on_stream_restored(3)
    cluster.stabilize()
    for payload in (b"f", b"g", b"h"):
        cluster.put(1, payload)
        assert [e.to for s, e in cluster.wire if isinstance(e.message, AppendEntries)] == []
        assert len(cluster.sent(AppendEntries)) == 1, "one to node 2"
        cluster.stabilize()
    loads = [load for ready in cluster.nodes[1].readys for load in ready.log_reads]
    assert [load.first_index for load in loads] == [2]
    assert cluster[1].commit_index == 9


def test_the_leader_asks_again_at_intervals() -> None:
    """The follower may have installed a snapshot, or the question may be lost."""
    cluster = lagging_follower()
    cluster[1].on_stream_restored(3)
    cluster.stabilize()
    cluster.tick(RETRY_TICKS - 1)
    assert cluster.snapshots_wanted(3) == [1]
    cluster.tick(1)
    assert cluster.snapshots_wanted(3) == [1, 1]
    cluster.tick(10 * RETRY_TICKS)
    assert cluster.snapshots_wanted(3) == [1] * 12
    assert (cluster.leaders(), cluster[3].term) == ([1], 1), "it goes on to follow"


def test_a_restored_stream_makes_the_leader_ask_at_once() -> None:
    cluster = lagging_follower()
    cluster[1].on_stream_restored(3)
    cluster.stabilize()
    cluster[1].on_stream_restored(3)
    cluster.stabilize()
    assert cluster.snapshots_wanted(3) == [1, 1]


def test_a_follower_with_the_snapshot_is_brought_up_to_date() -> None:
    cluster = lagging_follower()
    cluster[1].on_stream_restored(3)
    cluster.stabilize()
    cluster.put(1, b"f")
    cluster.stabilize()
    cluster.install_snapshot(3, source=1)
    cluster.put(1, b"g")
    cluster.tick(RETRY_TICKS)
    assert cluster.nodes[3].committed_payloads() == [b"a", b"b", b"c", b"d", b"e", b"f", b"g"]
    assert state_of(cluster, 3) is ProgressState.REPLICATE
    cluster.assert_logs_equal()


def test_a_follower_with_the_snapshot_counts_for_a_majority_and_may_lead() -> None:
    cluster = lagging_follower()
    cluster.install_snapshot(3, source=1)
    cluster.isolate(2)
    cluster.tick(RETRY_TICKS)
    cluster.put(1, b"f")
    cluster.stabilize()
    assert cluster[1].commit_index == 7
    cluster.elect(3)
    cluster.put(3, b"g")
    cluster.heal()
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    cluster.assert_logs_equal()
    assert cluster.nodes[2].committed_payloads()[-2:] == [b"f", b"g"]


def test_all_restart_from_trimmed_logs() -> None:
    cluster = lagging_follower()
    cluster.install_snapshot(3, source=1)
    for node_id in cluster.voters:
        cluster.crash(node_id)
        assert cluster[node_id].status().last_index == 6
    cluster.put(cluster.elect_any(), b"f")
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    cluster.assert_logs_equal()


# The leader's disk answers late.


def pending_load(cluster: Cluster) -> LogRead:
    """Let the leader ask its disk for node 3, without an answer yet."""
    cluster.nodes[1].loads_log = False
    cluster[1].on_stream_restored(3)
    cluster.stabilize()
    return cluster.nodes[1].readys[-1].log_reads[0]


def test_a_late_answer_for_a_follower_that_has_moved_on_is_dropped() -> None:
    cluster = lagging_follower()
    load = pending_load(cluster)
    cluster[1].step(3, AppendEntriesReply(1, True, 6, 0, 0, 0))
    cluster.nodes[1].load(load)
    assert cluster.sent(LogStart) == []
    cluster.put(1, b"f")
    assert AppendEntries(1, 6, 1, 6, (entry(7, 1, b"f"),)) in cluster.sent(AppendEntries)


def test_a_late_answer_after_the_leader_was_replaced_is_dropped() -> None:
    cluster = lagging_follower()
    load = pending_load(cluster)
    cluster[1].step(2, Heartbeat(2, 0, 1))
    cluster.nodes[1].load(load)
    assert cluster.sent(LogStart) == []
    assert cluster.role(1) is Role.FOLLOWER


def test_a_late_answer_to_a_leader_of_a_later_term_says_nothing_wrong() -> None:
    """It asked when it led before. Now it does not know yet what the follower has, and asks for that."""
    cluster = lagging_follower()
    load = pending_load(cluster)
    cluster.nodes[1].loads_log = True
    cluster.elect(2)
    cluster.cut = {(1, 3), (3, 1)}
    cluster.elect(1)
    cluster.nodes[1].load(load)
    assert cluster.sent(LogStart) == []
    cluster.heal()
    cluster.tick(RETRY_TICKS)
    assert cluster.snapshots_wanted(3)[-1] == 1


def test_a_stream_that_is_restored_while_the_disk_is_read_changes_nothing() -> None:
    cluster = lagging_follower()
    load = pending_load(cluster)
    cluster[1].on_stream_restored(3)
    cluster.nodes[1].load(load)
    assert cluster.sent(LogStart) == [LogStart(1, 6, 1)]
    cluster.stabilize()
    assert cluster.snapshots_wanted(3) == [1]


# The follower.


def test_a_follower_that_has_the_entry_answers_as_to_an_append() -> None:
    """ "If the follower receives a snapshot describing a prefix of its log […] entries following the snapshot
    are still valid and must be retained." (§7) Here it does not even need the snapshot."""
    cluster = follower_with(1, 1, 1, 1, term=2)
    assert cluster.ask(2, 1, LogStart(2, 3, 1)) == [AppendEntriesReply(2, True, 3, 0, 0, 0)]
    assert cluster.snapshots_wanted(2) == []
    assert cluster[2].last_index == 4
    assert cluster[2].commit_index == 0, "nobody has said what is committed"


@pytest.mark.parametrize("terms", [(), (1,), (1, 1, 1, 1), (1, 1, 2, 2, 2)])
def test_a_follower_without_the_entry_asks_for_a_snapshot(terms: tuple[int, ...]) -> None:
    """Its log is too short, or has another entry there. It keeps what it has until the snapshot is here, and
    acknowledges nothing."""
    cluster = follower_with(*terms, term=3)
    assert cluster.ask(2, 1, LogStart(3, 4, 3)) == []
    assert cluster.snapshots_wanted(2) == [1]
    assert cluster[2].last_index == len(terms)
    assert cluster[2].leader == 1


def test_a_follower_whose_log_is_trimmed_beyond_that_entry_answers() -> None:
    cluster = lagging_follower()
    cluster.crash(2)
    assert cluster.ask(2, 1, LogStart(1, 3, 1)) == [AppendEntriesReply(1, True, 6, 0, 0, 0)]
    assert cluster.snapshots_wanted(2) == []


def test_the_request_for_a_snapshot_is_handed_out_once() -> None:
    cluster = follower_with(1, term=1)
    cluster[2].step(1, LogStart(1, 4, 1))
    assert cluster[2].has_ready()
    assert cluster[2].ready().snapshot_from == 1
    assert not cluster[2].has_ready()


def test_a_log_start_of_an_older_term_is_answered_with_the_newer_one() -> None:
    """Otherwise the old leader would keep asking."""
    cluster = follower_with(1, term=5)
    assert cluster.ask(2, 1, LogStart(4, 9, 4)) == [AppendEntriesReply(5, False, 0, 9, 0, 0)]
    assert cluster.snapshots_wanted(2) == []
    assert cluster[2].leader is None


def test_a_log_start_makes_its_sender_the_leader() -> None:
    """Also of a newer term: only the leader of a term sends it."""
    cluster = follower_with(1, term=1)
    cluster[2].step(3, LogStart(4, 9, 4))
    assert (cluster[2].leader, cluster[2].term) == (3, 4)
    assert cluster.snapshots_wanted(2) == [3]


def test_a_candidate_yields_to_a_log_start_of_its_term() -> None:
    cluster = follower_with(1, term=1)
    cluster.expire_election_timer(2)
    assert cluster.role(2) is Role.PRE_CANDIDATE
    cluster[2].step(3, LogStart(1, 9, 1))
    assert (cluster.role(2), cluster[2].leader) == (Role.FOLLOWER, 3)


def test_a_log_start_keeps_the_follower_from_an_election() -> None:
    cluster = follower_with(1, term=1)
    for _ in range(10):
        cluster[2].step(1, LogStart(1, 9, 1))
        cluster[2].tick(ELECTION_TIMEOUT_TICKS - 1)
    assert (cluster.role(2), cluster[2].leader) == (Role.FOLLOWER, 1)


def test_a_second_leader_in_one_term_is_not_heard() -> None:
    cluster = follower_with(1, term=1)
    cluster[2].step(1, Heartbeat(1, 0, 1))
    cluster[2].step(3, LogStart(1, 9, 1))
    assert cluster.ignored(2) == {"second leader in one term": 1}
    assert (cluster.snapshots_wanted(2), cluster[2].leader) == ([], 1)


def test_a_leader_does_not_hear_another_one_of_its_term() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster[1].step(3, LogStart(1, 9, 1))
    assert cluster.ignored(1)["second leader in one term"] == 1
    assert (cluster.role(1), cluster.snapshots_wanted(1)) == (Role.LEADER, [])


def test_a_log_start_that_contradicts_a_committed_entry_is_ignored() -> None:
    """No correct leader sends it, and no snapshot could help."""
    cluster = lagging_follower()
    cluster[2].step(1, LogStart(2, 6, 2))
    assert cluster.ignored(2) == {"append contradicts a committed entry": 1}
    assert cluster.snapshots_wanted(2) == []


# The new start.


def test_a_snapshot_of_a_newer_term_than_this_node_has_heard_of() -> None:
    """While it was fetched, the leader may have followed another one and have applied entries of that term.
    The node starts in that term, without a vote in it, and writes that down before it speaks."""
    cluster = lagging_follower()
    cluster.isolate(3)
    cluster.elect(2)
    cluster.put(2, b"f")
    cluster.tick(1)
    assert cluster.nodes[1].disk.applied_index == 8
    cluster.install_snapshot(3, source=1)
    assert cluster[3].term == 2
    assert cluster.nodes[3].disk.hard_state == HardState(1, 1)
    cluster[3].step(1, RequestVote(2, 8, 2, False, False))
    ready = cluster[3].ready()
    assert ready.hard_state == HardState(2, 1)
    assert (ready.messages, len(ready.messages_after_write)) == ([], 1)
    cluster.crash(3)
    cluster.heal()
    cluster.tick(RETRY_TICKS)
    assert (cluster[3].term, cluster[3].leader) == (2, 2)
    cluster.assert_logs_equal()


def test_entries_after_the_snapshot_are_kept() -> None:
    """They may have been acknowledged, and the majority may need this copy."""
    cluster = Cluster(3, logs={1: log_of(1, 1, 1), 2: log_of(1, 1, 1, 1, 1)})
    cluster.nodes[1].disk.applied_index = 3
    cluster.install_snapshot(2, source=1)
    assert (cluster[2].commit_index, cluster[2].last_index) == (3, 5)


def test_entries_that_conflict_with_the_snapshot_are_dropped() -> None:
    """ "The follower discards its entire log; it is all superseded by the snapshot and may possibly have
    uncommitted entries that conflict with the snapshot." (§7)"""
    cluster = Cluster(3, logs={1: log_of(1, 2, 2), 2: log_of(1, 1, 1, 1, 1)}, terms={2: 2})
    cluster.nodes[1].disk.applied_index = 3
    cluster.install_snapshot(2, source=1)
    assert (cluster[2].commit_index, cluster[2].last_index) == (3, 3)


def test_an_append_from_before_the_snapshot_shifts_nothing() -> None:
    """Hazard 56: it came late, and begins where the log no longer is."""
    cluster = lagging_follower()
    cluster[1].on_stream_restored(3)
    cluster.stabilize()
    cluster.install_snapshot(3, 1)
    last_index = cluster[3].last_index
    (answer,) = cluster.ask(3, 1, AppendEntries(1, 0, 0, 6, (entry(1, 1), entry(2, 1, b"a"))))
    assert answer == AppendEntriesReply(1, True, last_index, 0, 0, 0)
    assert cluster[3].last_index == last_index


def test_a_follower_that_lacks_only_the_last_trimmed_entry_gets_a_snapshot() -> None:
    cluster = Cluster(log_cache_bytes=0)
    cluster.elect(1)
    cluster.isolate(3)
    cluster.put(1)
    cluster.stabilize()
    cluster.nodes[1].disk.trim()
    cluster.heal()
    cluster[1].on_stream_restored(3)
    cluster[1].ready()
    cluster[1].on_log_trimmed(3, 2, 1)
    assert LogStart(1, 2, 1) in [envelope.message for envelope in cluster[1].ready().messages]


def test_entries_that_an_earlier_term_had_asked_for_are_dropped() -> None:
    cluster = Cluster()
    cluster.elect(1)
    cluster[1].on_log_loaded(2, 1, [entry(2, 1)])
    assert not cluster.sent(AppendEntries)
