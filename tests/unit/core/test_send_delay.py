"""Under load, entries go to a quorum at once, and to the other followers in batches."""

import pytest

from raftd.core.messages import AppendEntries, Heartbeat
from raftd.core.send_delay import LONE_ENTRY_TICKS, RACE_INTERVALS
from tests.unit.core.cluster import Cluster

TICKS = 2


@pytest.fixture
def cluster() -> Cluster:
    """Node 1 leads, and has just had an entry committed that went to all, first with the help of node 2."""
    cluster = Cluster(3, batch_ticks=TICKS)
    cluster.elect(1)
    cluster.tick(RACE_INTERVALS * TICKS)
    cluster.put(1)
    assert [len(cluster.sent(AppendEntries, 1))] == [2]
    cluster.stabilize()
    return cluster


def put_in_turn(cluster: Cluster, count: int) -> None:
    for _ in range(count):
        cluster.put(1)
        cluster.stabilize()


def somebody_waits_at(cluster: Cluster, follower: int) -> None:
    """And the leader has heard of it."""
    cluster[follower].set_awaited(True)
    cluster.tick(cluster.nodes[1].config.heartbeat_ticks + TICKS)


def last_indexes(cluster: Cluster) -> list[int]:
    return [cluster[node_id].last_index for node_id in cluster.voters]


def test_the_quorum_follower_gets_entries_at_once_and_the_other_in_batches(cluster: Cluster) -> None:
    put_in_turn(cluster, 3)
    assert last_indexes(cluster) == [5, 5, 2]
    assert cluster[1].commit_index == 5
    assert cluster[1].ticks_until_due() == TICKS
    cluster[1].tick(TICKS)
    [append] = cluster.sent(AppendEntries, 1)
    assert len(append.entries) == 3
    cluster.stabilize()
    assert last_indexes(cluster) == [5, 5, 5]


def test_a_follower_that_falters_is_replaced_within_these_ticks(cluster: Cluster) -> None:
    cluster.isolate(2)
    cluster.put(1)
    cluster.stabilize()
    assert cluster[1].commit_index == 2
    cluster.tick(TICKS)
    assert cluster[1].commit_index == 3
    cluster.put(1)
    cluster.stabilize()
    assert cluster[1].commit_index == 4, "now the other one is relied on"


def test_a_disconnected_follower_is_replaced_at_once(cluster: Cluster) -> None:
    cluster.isolate(2)
    cluster[1].on_stream_broken(2)
    cluster.put(1)
    cluster.stabilize()
    assert cluster[1].commit_index == 3


def test_a_read_at_a_follower_is_not_delayed(cluster: Cluster) -> None:
    cluster.put(1)
    cluster.stabilize()
    assert cluster[3].last_index == 2
    cluster.read(3, token=7)
    cluster.stabilize()
    assert cluster[3].commit_index == 3


def test_a_follower_at_which_somebody_waits_has_entries_at_once(cluster: Cluster) -> None:
    """A watch, for instance."""
    somebody_waits_at(cluster, 3)
    put_in_turn(cluster, 3)
    assert last_indexes(cluster) == [5, 5, 5]


def test_a_lone_entry_reaches_the_others_soon() -> None:
    cluster = Cluster(3, batch_ticks=10)
    cluster.elect(1)
    cluster.tick(20)
    put_in_turn(cluster, 1)
    assert last_indexes(cluster) == [2, 2, 1]
    cluster.tick(LONE_ENTRY_TICKS)
    assert [cluster[node_id].commit_index for node_id in cluster.voters] == [2, 2, 2]


def test_entries_that_arrive_with_each_tick_do_not_starve_the_others(cluster: Cluster) -> None:
    for _ in range(4 * TICKS):
        cluster[1].tick()
        put_in_turn(cluster, 1)
        assert cluster[3].last_index >= cluster[1].last_index - TICKS - 1


def test_few_entries_go_to_all_at_once(cluster: Cluster) -> None:
    receivers = []
    for _ in range(2 * RACE_INTERVALS):
        cluster.tick(TICKS)
        cluster.put(1)
        receivers.append(len(cluster.sent(AppendEntries, 1)))
        cluster.stabilize()
    assert receivers == 2 * ([1] * (RACE_INTERVALS - 1) + [2])


def test_while_the_leaders_disk_is_slow_both_followers_have_entries_at_once(cluster: Cluster) -> None:
    """Hazard 18: each entry needs both."""
    cluster.nodes[1].disk.is_held = True
    put_in_turn(cluster, 1)
    cluster.tick(TICKS)
    for index in (4, 5, 6):
        cluster.put(1)
        cluster.stabilize()
        assert cluster[1].commit_index == index


def test_a_successor_gets_what_it_lacks(cluster: Cluster) -> None:
    cluster.put(1)
    cluster.stabilize()
    assert cluster[3].last_index == 2
    assert cluster[1].transfer_leadership(3)
    cluster.stabilize()
    assert cluster.leader() == 3


def test_where_somebody_waits_a_commit_is_known_at_once(cluster: Cluster) -> None:
    somebody_waits_at(cluster, 3)
    put_in_turn(cluster, 2)
    assert [cluster[follower].commit_index for follower in (2, 3)] == [3, 4]


def read(cluster, token):
    """Start a read at the leader, and return how many followers it asks."""
    cluster[1].read_index(token)
    return len(cluster.sent(Heartbeat, 1))


def test_read_rounds_go_to_a_quorum_until_it_fails(cluster):
    assert read(cluster, 1) == 2
    cluster.stabilize()
    assert read(cluster, 2) == 1
    cluster.stabilize()
    cluster.isolate(2)
    assert read(cluster, 3) == 1
    cluster.stabilize()
    assert [state.token for state in cluster.nodes[1].reads] == [1, 2]
    cluster.tick(cluster.nodes[1].config.idle_heartbeat_ticks)
    assert [state.token for state in cluster.nodes[1].reads] == [1, 2, 3]
    for token in (4, 5):
        asked = read(cluster, token)
        cluster.stabilize()
        assert cluster.nodes[1].reads[-1].token == token
    assert asked == 1, "now the other one is relied on"
