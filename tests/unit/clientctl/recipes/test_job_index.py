"""How clients that see the same queue choose their jobs."""

import random

import pytest

from clientctl.recipes.queue.index import JobIndex
from clientctl.recipes.queue.keys import JobKeys
from clientctl.recipes.queue.positions import first_position
from raftd.shared.pb.kv_pb2 import KeyValue

KEYS = JobKeys(b"q")
POSITIONS = [b"%b-%016x" % (first_position(at), random.Random(at).getrandbits(64)) for at in range(600)]


def index_with_claims_of(leases):
    """Return an index in which each of these leases holds one of the oldest jobs."""
    index = JobIndex(KEYS, set())
    index.ready.frontier = index.ready.end
    index.add_all(KeyValue(key=KEYS.jobs + position, version=1) for position in POSITIONS)
    claims = zip(POSITIONS, leases, strict=False)
    index.add_all(KeyValue(key=KEYS.claims + position, version=1, lease=lease) for position, lease in claims)
    index.update(0)
    return index


def taken(index, count, spread, lease):
    chosen = index.choose(count, spread, lease)
    for position in chosen:
        index.take(index.describe(position))
    return chosen


@pytest.mark.parametrize("clients", [2, 3, 8])
def test_clients_that_have_seen_each_other_choose_different_jobs(clients):
    leases = range(1, clients + 1)
    chosen = [at for lease in leases for at in taken(index_with_claims_of(leases), 25, 512, lease)]
    assert len(set(chosen)) == len(chosen) == 25 * clients


def test_without_conflicts_the_oldest_jobs_are_taken_whoever_else_is_at_work():
    assert taken(index_with_claims_of([1, 2]), 5, 0, 1) == POSITIONS[2:7]


def test_the_share_of_a_client_that_has_stopped_is_not_left_behind():
    index, spread = index_with_claims_of([1, 2]), 20
    while index.free_count:
        oldest = index.oldest(1 + spread)
        (position,) = taken(index, 1, spread, 1)
        assert position in oldest
        assert position not in index.oldest(1 + spread)
