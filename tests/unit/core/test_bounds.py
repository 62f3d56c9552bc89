"""Every bound of `raftd.core.config`, and the clock the node sleeps by."""

from random import Random

import pytest

from raftd.core.config import ENTRY_OVERHEAD_BYTES, RaftConfig
from raftd.core.log import Log
from raftd.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
)
from raftd.core.proposal import Overloaded, Proposed
from raftd.core.quorum import majority, reached_by_majority
from raftd.core.raft import Raft
from raftd.core.ready import LogRead
from tests.unit.core.cluster import ELECTION_TIMEOUT_TICKS, Cluster, entry, log_of


def test_proposals_are_refused_when_the_backlog_is_full() -> None:
    """Hazard 35: an unbounded backlog is never worked off. What is refused is surely not done."""
    cluster = Cluster(3, max_uncommitted_bytes=1000)
    cluster.elect(1)
    cluster.isolate(1)
    for _ in range(3):
        assert isinstance(cluster[1].propose(b"v" * 300), Proposed)
    assert cluster[1].propose(b"v" * 300) == Overloaded(3 * (300 + ENTRY_OVERHEAD_BYTES))
    cluster.heal()
    cluster.tick(ELECTION_TIMEOUT_TICKS)
    assert isinstance(cluster[1].propose(b"v" * 300), Proposed)


def test_committed_but_unapplied_entries_count_towards_the_backlog() -> None:
    raft = Raft(RaftConfig(1, (1,), max_uncommitted_bytes=1000), Random(0), HardState(0, None), 0, 0, [], 0)
    raft.tick(1)
    raft.propose(b"v" * 900)
    raft.ready()
    raft.on_written(2, 1)
    assert raft.commit_index == 2
    assert isinstance(raft.propose(b"v" * 900), Overloaded)
    raft.ready()
    raft.on_applied(2)
    assert isinstance(raft.propose(b"v" * 900), Proposed)


def test_small_entries_that_wait_are_bounded_in_number() -> None:
    """Where applying hangs and the log does not (hazard 35), what was answered already waits as well."""
    config = RaftConfig(1, (1,), max_unapplied_entries=3)
    raft = Raft(config, Random(0), HardState(0, None), 0, 0, [], 0)
    raft.tick(1)
    for _ in range(2):
        assert isinstance(raft.propose(b""), Proposed)
    assert isinstance(raft.propose(b""), Overloaded)
    raft.ready()
    raft.on_written(3, 1)
    assert [each.index for each in raft.ready().committed] == [1, 2, 3]
    raft.on_applied(1)
    assert isinstance(raft.propose(b""), Proposed)
    assert isinstance(raft.propose(b""), Overloaded)


def test_no_more_is_handed_out_than_may_wait_to_be_applied() -> None:
    """A follower that catches up has far more to apply than a leader lets accumulate."""
    log = Log(0, 0, [entry(index, 1) for index in range(1, 11)], 0)
    log.commit_to(9)
    assert [each.index for each in log.take_committed(10_000, 4)] == [1, 2, 3, 4]
    assert log.take_committed(10_000, 4) == []
    log.mark_applied(3)
    assert [each.index for each in log.take_committed(10_000, 4)] == [5, 6, 7]
    log.mark_applied(7)
    assert [each.index for each in log.take_committed(10_000, 4)] == [8, 9]


def test_a_follower_that_applies_too_slowly_takes_no_more() -> None:
    """Hazard 35: the log would pile up in its memory. The others continue without it."""
    config = RaftConfig(1, (1, 2, 3), max_uncommitted_bytes=1000, max_unapplied_entries=2)
    raft = Raft(config, Random(0), HardState(1, None), 0, 0, [], 0)

    def append(index: int) -> int:
        raft.step(2, AppendEntries(1, index - 1, min(index - 1, 1), index, (entry(index, 1, b"v" * 300),)))
        raft.ready()
        return raft.last_index

    size_bytes = 300 + ENTRY_OVERHEAD_BYTES
    last = next(index for index in range(1, 99) if append(index) < index) - 1
    assert 2000 < last * size_bytes <= 2000 + size_bytes
    raft.on_applied(2)
    assert append(last + 1) == last + 1


@pytest.mark.interpreted
def test_a_lagging_follower_is_not_sent_the_same_entries_without_pause() -> None:
    cluster = Cluster(3, max_uncommitted_bytes=1000, max_append_bytes=400)
    cluster.elect(1)
    follower = cluster[3]
    follower.on_applied = lambda index: None
    for _ in range(12):
        cluster[1].propose(b"v" * 300)
        cluster.stabilize()
    assert follower.last_index < cluster[1].last_index
    sent = []
    for _ in range(100):
        cluster.collect_messages()
        sent += [each for _, each in cluster.wire if each.to == 3 and isinstance(each.message, AppendEntries)]
        cluster.deliver()
    assert len(sent) < 5


def test_a_follower_accepts_the_entries_that_it_needs_to_apply() -> None:
    """Entries that wait for a majority are no reason to refuse: the next one may commit them."""
    config = RaftConfig(1, (1, 2, 3), max_uncommitted_bytes=10)
    raft = Raft(config, Random(0), HardState(1, None), 0, 0, [], 0)
    for index in range(1, 9):
        raft.step(2, AppendEntries(1, index - 1, min(index - 1, 1), 0, (entry(index, 1, b"v" * 300),)))
    assert raft.last_index == 8


def test_one_large_proposal_is_accepted_when_nothing_waits() -> None:
    cluster = Cluster(1, max_uncommitted_bytes=100)
    cluster.tick(1)
    cluster.stabilize()
    assert isinstance(cluster[1].propose(b"v" * 5000), Proposed)
    assert isinstance(cluster[1].propose(b"v"), Overloaded)


def test_the_window_shrinks_only_by_what_is_applied_and_durable() -> None:
    log = Log(0, 0, [], 0)
    log.append([entry(index, 1, b"v" * 68) for index in range(1, 11)])
    log.take_unwritten()
    log.commit_to(8)
    log.take_committed(10_000, 10)
    log.mark_applied(6)
    log.mark_durable(4)
    log.shrink(100)
    assert (log.base_index, log.base_term, log.last_index) == (4, 1, 10)
    log.mark_durable(10)
    log.shrink(100)
    assert log.base_index == 6
    log.mark_applied(8)
    log.shrink(1000)
    assert log.base_index == 6
    assert [e.index for e in log.slice(7, 10, 10_000)] == [7, 8, 9, 10]


def test_a_log_read_names_where_to_begin_and_how_much() -> None:
    cluster = Cluster(3, log_cache_bytes=200, max_append_bytes=150)
    cluster.elect(1)
    cluster.isolate(3)
    for _ in range(20):
        cluster.put(1)
        cluster.stabilize()
    cluster.heal()
    cluster.nodes[1].loads_log = False
    cluster[1].on_stream_restored(3)
    cluster.collect_messages()
    assert cluster.nodes[1].readys[-1].log_reads == [LogRead(3, 2, 150)]
    cluster.tick(10 * ELECTION_TIMEOUT_TICKS)
    assert sum(len(ready.log_reads) for ready in cluster.nodes[1].readys) == 1


def test_what_was_loaded_for_a_position_that_moved_is_dropped() -> None:
    cluster = Cluster(3, log_cache_bytes=200)
    cluster.elect(1)
    cluster.isolate(3)
    for _ in range(20):
        cluster.put(1)
        cluster.stabilize()
    cluster.heal()
    cluster.nodes[1].loads_log = False
    cluster[1].on_stream_restored(3)
    cluster.collect_messages()
    cluster.wire.clear()
    cluster[1].on_log_loaded(3, 1, [entry(5, 1)])
    assert cluster.sent(AppendEntries) == []
    cluster[1].on_log_loaded(2, 1, [entry(2, 1)])
    assert cluster.sent(AppendEntries) == []


def test_only_committed_entries_are_taken_from_the_store() -> None:
    """The tail of the log on disk may have been replaced since it was read; the window holds the truth."""
    cluster = Cluster(3, log_cache_bytes=200)
    cluster.elect(1)
    cluster.isolate(3)
    for _ in range(20):
        cluster.put(1)
        cluster.stabilize()
    cluster.heal()
    cluster.nodes[1].loads_log = False
    cluster[1].on_stream_restored(3)
    cluster.collect_messages()
    cluster.wire.clear()
    (read,) = cluster.nodes[1].readys[-1].log_reads
    stale = [entry(index, 1, b"stale") for index in range(read.first_index, 40)]
    cluster[1].on_log_loaded(3, 1, stale)
    (append,) = cluster.sent(AppendEntries)[:1]
    assert append.entries[-1].index < 21


def test_an_idle_node_sleeps_until_something_is_due() -> None:
    cluster = Cluster(3)
    for node in cluster.voters:
        assert ELECTION_TIMEOUT_TICKS <= cluster[node].ticks_until_due() < 2 * ELECTION_TIMEOUT_TICKS
    cluster.elect(1)
    cluster.tick(3)
    assert cluster[1].ticks_until_due() <= 10
    cluster.read(2, 1)
    cluster.collect_messages([2])
    assert cluster[2].ticks_until_due() == 10


def test_ticks_in_one_step_equal_ticks_one_by_one() -> None:
    """A node that slept reports all that passed at once."""
    at_once, one_by_one = Cluster(3), Cluster(3)
    due = at_once[1].ticks_until_due()
    at_once[1].tick(due)
    for _ in range(due):
        one_by_one[1].tick()
    assert at_once[1].role == one_by_one[1].role
    assert at_once[1].ready() == one_by_one[1].ready()


@pytest.mark.parametrize(("voters", "expected"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (7, 4)])
def test_majority(voters: int, expected: int) -> None:
    assert majority(voters) == expected
    values = range(voters)
    index = reached_by_majority(values)
    assert sum(value >= index for value in values) == expected


@pytest.mark.parametrize(
    "wrong",
    [
        {"node_id": 9},
        {"voters": (0, 1, 2)},
        {"voters": (1, 2, 2)},
        {"heartbeat_ticks": 60},
        {"fast_election_ticks": (5, 60)},
        {"fast_election_ticks": (0, 8)},
    ],
)
def test_a_contradictory_configuration_is_refused(wrong: dict[str, object]) -> None:
    options: dict[str, object] = {"node_id": 1, "voters": (1, 2, 3), **wrong}
    with pytest.raises(AssertionError):
        RaftConfig(**options)


def test_a_slow_acknowledgement_is_not_counted_as_lost_contact() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster[1].tick(ELECTION_TIMEOUT_TICKS - 1)
    cluster[1].step(2, AppendEntriesReply(1, True, 1, 0, 0, 0))
    cluster[1].tick(1)
    assert cluster.leaders() == [1]


def test_ready_hands_out_everything_once() -> None:
    raft = Raft(RaftConfig(1, (1,)), Random(0), HardState(2, None), 0, 0, log_of(1, 2), 1)
    raft.tick(1)
    ready = raft.ready()
    assert ready.hard_state == HardState(3, 1)
    assert [(e.index, e.kind) for e in ready.entries] == [(3, EntryKind.NOOP)]
    assert not raft.has_ready()
    raft.on_written(3, 3)
    assert [e.index for e in raft.ready().committed] == [2, 3]
    assert not raft.has_ready()


@pytest.mark.parametrize("log_cache_bytes", [0, 1_000_000])
@pytest.mark.parametrize("is_probing", [False, True])
def test_no_entry_is_sent_twice_on_a_slow_stream(log_cache_bytes, is_probing):
    cluster = Cluster(3, log_cache_bytes=log_cache_bytes)
    cluster.elect(1)
    in_transit, arrived = [], []

    def hold(sender, to, message):
        if is_held := to == 3 and isinstance(message, AppendEntries):
            in_transit.append(message)
        return is_held

    cluster.lose = hold
    if is_probing:
        cluster[1].on_stream_restored(3)
    for _ in range(5):
        cluster.put(1)
        cluster.tick(40)
    while in_transit:
        arrived += [entry.index for entry in in_transit[0].entries]
        cluster[3].step(1, in_transit.pop(0))
        cluster.tick(5)
    assert arrived == [2, 3, 4, 5, 6]


def test_overlapping_read_rounds_do_not_postpone_a_leaders_timers():
    """Each of these rounds counts as a heartbeat, so no heartbeat is ever due."""
    cluster = Cluster(3, batch_ticks=10)
    cluster.elect(1)
    leader, in_transit = cluster[1], []
    while not any(isinstance(sent.message, Heartbeat) for sent in in_transit):
        leader.tick()
        in_transit = leader.ready().messages
    assert leader.transfer_leadership(3)
    for token in range(2 * ELECTION_TIMEOUT_TICKS):
        leader.advance_clock(1)
        if leader.is_tick_due:
            leader.tick(0)
        leader.read_index(token)
        arrived, in_transit = in_transit, leader.ready().messages
        for sent in arrived:
            if isinstance(sent.message, Heartbeat):
                leader.step(sent.to, HeartbeatReply(leader.term, sent.message.round, False))
    assert isinstance(leader.propose(b"after the failed transfer"), Proposed)
