"""A sick member campaigns last."""

import pytest

from tests.unit.core.cluster import Cluster


@pytest.mark.parametrize("seed", range(10))
def test_a_healthy_member_wins_the_election(seed: int) -> None:
    cluster = Cluster(3, seed)
    cluster.elect(1)
    cluster[2].set_sick(True)
    cluster.isolate(1)
    for follower in (2, 3):
        cluster[follower].on_stream_broken(1)
    assert cluster.elect_any_but(1) == 3


def test_a_sick_member_wins_if_nobody_else_can() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(3)
    cluster.put(1)
    cluster.stabilize()
    cluster[2].set_sick(True)
    cluster.heal()
    cluster.isolate(1)
    assert cluster.elect_any_but(1) == 2
