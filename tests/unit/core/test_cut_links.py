"""A cluster elects a leader whenever Raft can: in every pattern of links that are cut, and never heal."""

from itertools import combinations, compress, product
from random import Random

import pytest

from raftd.core.quorum import majority
from tests.unit.core.cluster import ELECTION_TIMEOUT_TICKS, Cluster

ELECTED_WITHIN_TIMEOUTS = 8
STAYS_FOR_TIMEOUTS = 4


def patterns(size):
    links = list(combinations(range(1, size + 1), 2))
    return [list(compress(links, chosen)) for chosen in product((False, True), repeat=len(links))]


def run(cluster, timeouts):
    """Each message takes a tick, so that requests can cross."""
    ticks = timeouts * ELECTION_TIMEOUT_TICKS
    while ticks > 0:
        step = 1 if cluster.wire else min(ticks, *(cluster[it].ticks_until_due() for it in cluster.voters))
        cluster.deliver()
        for node_id in cluster.voters:
            cluster[node_id].tick(step)
        cluster.collect_messages()
        ticks -= step


def check(size, cut, leader, are_logs_equal, seed):
    """`leader` leads until the links are cut; with 0, all members restart then."""
    random, cluster = Random(seed), Cluster(size, seed)
    first = leader or random.choice(cluster.voters)
    cluster.expire_election_timer(first)
    cluster.stabilize()
    for behind in random.sample(cluster.voters, 0 if are_logs_equal else size - 1):
        cluster.isolate(*{behind} - {first})
        cluster.put(first)
        cluster[first].send_delayed()
        cluster.stabilize()
    cluster.cut = {*cut, *((b, a) for a, b in cut)}
    for node_id in () if leader else cluster.voters:
        cluster.crash(node_id)
    for node_id, peer in sorted(cluster.cut) if random.random() < 0.5 else ():
        cluster[node_id].on_stream_broken(peer)

    def can_win(candidate):
        reached = [cluster[it] for it in cluster.voters if (candidate, it) not in cluster.cut]
        return sum(it.last_index <= cluster[candidate].last_index for it in reached) >= majority(size)

    def working_leaders():
        leaders = filter(can_win, cluster.leaders())
        return [
            (it, cluster[it].term) for it in leaders if cluster[it].commit_index == cluster[it].last_index
        ]

    if not any(map(can_win, cluster.voters)):
        return
    case = f"cut {cut}, leader {leader}, seed {seed}"
    run(cluster, ELECTED_WITHIN_TIMEOUTS)
    # The old leader may have passed its entries on to a member whose vote was needed.
    if any(map(can_win, cluster.voters)):
        elected = working_leaders()
        assert elected, f"no leader: {case}"
        cluster.put(elected[0][0])
        run(cluster, STAYS_FOR_TIMEOUTS)
        assert working_leaders() == elected, f"the leader does not stay: {case}"


@pytest.mark.parametrize("are_logs_equal", [True, False], ids=["equal", "unequal"])
@pytest.mark.parametrize(
    ("size", "leader"),
    [
        pytest.param(size, leader, marks=[pytest.mark.slow] * (size == 5 or (size == 4 and leader < 4)))
        for size in (3, 4, 5)
        for leader in range(size + 1)
    ],
)
def test_a_member_that_reaches_a_majority_is_elected(size, leader, are_logs_equal):
    for seed, cut in enumerate(patterns(size)):
        check(size, cut, leader, are_logs_equal, seed)
