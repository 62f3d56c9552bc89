"""An idle leader sends fewer heartbeats."""

import pytest

from raftd.core.config import RaftConfig
from raftd.core.messages import Heartbeat
from tests.unit.core.cluster import Cluster

HEARTBEAT, TIMEOUT = 10, 60


@pytest.fixture
def cluster() -> Cluster:
    """Node 1 leads, and is idle."""
    cluster = Cluster(3, heartbeat_ticks=HEARTBEAT, election_timeout_ticks=TIMEOUT)
    cluster.elect(1)
    cluster.tick(2 * TIMEOUT)
    return cluster


def heartbeats(cluster: Cluster, ticks: int) -> int:
    """The rounds that reach node 2 in so many ticks."""
    rounds = set()

    def note(sender, to, message):
        if to == 2 and isinstance(message, Heartbeat):
            rounds.add(message.round)
        return False

    cluster.stabilize()
    cluster.lose = note
    cluster.tick(ticks)
    return len(rounds)


def test_an_idle_leader_sends_half_as_many_heartbeats_and_stays(cluster: Cluster) -> None:
    term = cluster[1].term
    assert heartbeats(cluster, 100 * HEARTBEAT) == 50
    assert (cluster.leaders(), cluster[1].term) == ([1], term)


@pytest.mark.parametrize(
    "ask",
    [lambda it: it.put(1), lambda it: it.read(1, 7), lambda it: it.read(3, 7)],
    ids=["a write", "a read", "a read at a follower"],
)
def test_a_request_restores_the_heartbeat_rate_for_an_election_timeout(cluster: Cluster, ask) -> None:
    ask(cluster)
    cluster.tick(2 * HEARTBEAT)
    assert heartbeats(cluster, 4 * HEARTBEAT) == 4
    cluster.tick(TIMEOUT)
    assert heartbeats(cluster, 4 * HEARTBEAT) == 2


@pytest.mark.parametrize(
    ("heartbeat", "timeout", "idle"), [(10, 60, 20), (10, 50, 16), (20, 200, 40), (3, 4, 3)]
)
def test_three_idle_heartbeats_fit_into_an_election_timeout(heartbeat, timeout, idle) -> None:
    config = RaftConfig(
        1, (1,), heartbeat_ticks=heartbeat, election_timeout_ticks=timeout, fast_election_ticks=(1, 1)
    )
    assert config.idle_heartbeat_ticks == idle
