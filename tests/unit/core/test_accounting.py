"""What the core counts against its limits is released again, or it would refuse all work in the end."""

import pytest

from raftd.core.log import Log, entry_bytes
from raftd.core.progress import Progress
from raftd.core.read_index import ForwardedReads, ReadRequest, ReadRounds
from tests.unit.core.cluster import Cluster, entry, log_of

SIZE = entry_bytes(entry(1, 1))


@pytest.fixture(params=[0, 100])
def base(request):
    return request.param


@pytest.fixture
def log(base):
    """Five entries of term 1, of which the first is applied."""
    return Log(base, 1, [entry(base + at, 1) for at in range(1, 6)], base + 1)


def test_the_search_for_a_terms_first_entry_ends_at_the_commit_index(log, base):
    assert log.first_index_of_term_at(base + 4) == log.commit_index + 1


def test_overwritten_entries_no_longer_count(log, base):
    log.merge([entry(base + 4, 2)])
    assert log.entries_after(base + 3) == [entry(base + 4, 2)]
    assert log.waiting_bytes == (log.last_index - (base + 1)) * SIZE


def test_a_log_within_its_limit_drops_nothing(log, base):
    log.shrink(5 * SIZE)
    assert log.base_index == base


def test_applied_entries_no_longer_count(log, base):
    before = log.waiting_bytes
    log.commit_to(base + 2)
    log.take_committed(SIZE, 1)
    log.mark_applied(base + 2)
    assert log.waiting_bytes == before - SIZE


@pytest.mark.parametrize("is_disk_last", [False, True])
def test_entries_leave_the_memory_once_they_are_applied_and_durable(is_disk_last):
    cluster = Cluster(log_cache_bytes=0)
    cluster.elect(1)
    cluster.nodes[1].disk.is_held = is_disk_last
    index = cluster.put(1).index
    cluster.stabilize()
    cluster.nodes[1].disk.is_held = False
    cluster.stabilize()
    assert cluster[1]._replica.log.base_index == index


@pytest.mark.parametrize(
    ("has_begun", "end"),
    [(True, "confirm"), (True, "expire"), (True, "abandon"), (False, "expire"), (False, "abandon")],
)
def test_a_leaders_read_ends_once_and_makes_way_for_the_next(has_begun, end):
    rounds = ReadRounds(max_pending=1, max_rounds=1)
    for number in (1, 2, 3):
        assert rounds.add(ReadRequest(None, number, 0))
        rounds.begin(7 if has_begun else None)
        assert len(rounds.abandon() if end == "abandon" else getattr(rounds, end)(number)) == 1


@pytest.mark.parametrize("end", ["answer", "expire", "abandon"])
def test_a_followers_read_ends_once_and_makes_way_for_the_next(end):
    reads = ForwardedReads(max_pending=1, max_rounds=1, first_nonce=0)
    for token in range(3):
        assert reads.add(token)
        nonce = reads.ask(1, 0, 10, 60).nonce
        assert [len(reads.retry(1, now, 10)) for now in (9, 10, 19)] == [0, 1, 0]
        ended = (
            reads.take_round(nonce)
            if end == "answer"
            else reads.expire(60)
            if end == "expire"
            else reads.abandon()
        )
        assert (ended, reads.take_round(nonce), reads.is_idle) == ([token], [], True)


RETRY_TICKS, FIRST_SENT_AT, SECOND_SENT_AT = 30, 100, 120


@pytest.fixture
def progress():
    """That of a follower with two appends in flight."""
    progress = Progress(1, 64, 1000, now=0)
    progress.acknowledge(1, now=0)
    progress.on_sent(2, 10, now=FIRST_SENT_AT)
    progress.on_sent(3, 10, now=SECOND_SENT_AT)
    return progress


def test_a_later_append_does_not_postpone_the_retry_of_an_earlier_one(progress):
    due_at = FIRST_SENT_AT + RETRY_TICKS
    assert [progress.is_stalled(now, RETRY_TICKS) for now in (due_at - 1, due_at)] == [False, True]


def test_an_append_is_awaited_until_it_is_acknowledged_itself(progress):
    progress.acknowledge(2, now=SECOND_SENT_AT)
    assert progress.is_stalled(SECOND_SENT_AT + RETRY_TICKS, RETRY_TICKS)


def test_no_append_is_in_flight_to_a_follower_that_needs_a_snapshot(progress):
    progress.await_snapshot(now=SECOND_SENT_AT)
    assert not progress.inflight


def test_a_disk_that_is_always_busy_is_not_taken_for_hung():
    cluster = Cluster(1, logs={1: log_of(1)})
    cluster.elect(1)
    raft, earlier = cluster[1], cluster.put(1)
    raft.ready()
    for _ in range(10):
        later = cluster.put(1)
        raft.ready()
        raft.tick(30)
        raft.on_written(earlier.index, earlier.term)
        earlier = later
        assert not raft._replica.is_sync_overdue()
