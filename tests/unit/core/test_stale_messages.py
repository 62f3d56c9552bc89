"""Which messages a leader may defer: those that would trigger no action."""

import pytest

from raftd.core.messages import AppendEntriesReply
from tests.unit.core.cluster import Cluster


def test_an_acknowledgement_is_not_deferred_if_it_lets_more_be_sent() -> None:
    """The node makes no turn for old news: a follower that catches up would get a window per heartbeat."""
    cluster = Cluster(3, max_inflight_appends=1, max_append_bytes=150)
    cluster.elect(1)
    cluster.isolate(3)
    for _ in range(5):
        cluster.put(1, b"v" * 100)
        cluster.stabilize()
    cluster.heal()
    cluster[1].on_stream_restored(3)
    answers = []
    while cluster[3].last_index < cluster[1].last_index or cluster.wire:
        answers += [cluster[1].can_defer(3, reply) for reply in cluster.sent(AppendEntriesReply, 3)]
        cluster.deliver()
        cluster.collect_messages()
    assert len(answers) > 2
    assert answers == [False] * (len(answers) - 1) + [True]


@pytest.mark.parametrize("has_waiting_clients", [False, True])
def test_an_acknowledgement_is_not_deferred_if_its_sender_awaits_the_commit(
    has_waiting_clients: bool,
) -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster[3].set_awaited(has_waiting_clients)
    cluster.tick(cluster.nodes[1].config.heartbeat_ticks)
    cluster.put(1)
    cluster.collect_messages()
    of_third, cluster.wire = (
        [e for e in cluster.wire if e[1].to == 3],
        [e for e in cluster.wire if e[1].to != 3],
    )
    cluster.stabilize()
    assert cluster[1].commit_index == cluster[1].last_index
    cluster.wire += of_third
    cluster.deliver()
    [reply] = cluster.sent(AppendEntriesReply, 3)
    assert cluster[1].can_defer(3, reply) is not has_waiting_clients
