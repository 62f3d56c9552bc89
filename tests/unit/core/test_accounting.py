"""What the core counts against its limits is released again, or it would refuse all work in the end."""

import pytest

from raftd.core.log import Log, entry_bytes
from raftd.core.progress import Progress
from raftd.core.read_index import ForwardedReads, ReadRequest, ReadRounds
from tests.unit.core.cluster import Cluster, entry, log_of


@pytest.mark.parametrize("base", [0, 100])
def test_the_log_counts_only_what_it_has_yet_to_apply(base):
    log = Log(base, 1, [entry(base + at, 1) for at in range(1, 6)], base + 1)
    size = entry_bytes(entry(1, 1))
    assert log.first_index_of_term_at(base + 4) == base + 2
    log.merge([entry(base + 4, 2)])
    assert (log.waiting_bytes, log.entries_after(base + 3)) == (3 * size, [entry(base + 4, 2)])
    log.shrink(4 * size)
    assert log.base_index == base
    log.commit_to(base + 2)
    log.take_committed(size, 1)
    log.mark_applied(base + 2)
    assert log.waiting_bytes == 2 * size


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


def test_an_append_is_awaited_until_it_is_acknowledged_itself():
    progress = Progress(1, 64, 1000, now=0)
    progress.acknowledge(1, now=0)
    progress.on_sent(2, 10, now=100)
    progress.on_sent(3, 10, now=120)
    assert [progress.is_stalled(now, 30) for now in (129, 130)] == [False, True]
    progress.acknowledge(2, now=130)
    assert progress.is_stalled(160, 30)
    progress.await_snapshot(now=160)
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
