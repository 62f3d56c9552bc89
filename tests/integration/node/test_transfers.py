"""A large value that holds up the heartbeats on a thin link causes no election."""

from types import SimpleNamespace

import pytest

from raftd.core.ready import Role
from raftd.node.transfers import PROGRESS_BYTES, Transfers
from raftd.shared.transport.send_progress import DrainedBytes, TcpCounters
from tests.unit.core.cluster import ELECTION_TIMEOUT_TICKS, Cluster


def run_without_messages(cluster, node_id, direction, bytes_per_tick):
    """Return the ticks until the node gives up its role or its leader; None if it keeps them."""
    moved = SimpleNamespace(received=0, sent=0)
    raft = cluster[node_id]
    transfers, before = Transfers(raft, lambda _: moved.received, lambda _: moved.sent), raft.leader
    cluster.isolate(node_id)
    for tick in range(1, 10 * ELECTION_TIMEOUT_TICKS):
        setattr(moved, direction, int(tick * bytes_per_tick))
        transfers.sample()
        cluster.tick(1, node_id)
        if raft.leader != before:
            return tick
    return None


@pytest.fixture
def cluster():
    made = Cluster(3)
    made.elect(1)
    return made


@pytest.mark.parametrize(("node_id", "direction"), [(1, "sent"), (1, "received"), (2, "received")])
def test_moving_data_count_as_contact(cluster, node_id, direction):
    assert run_without_messages(cluster, node_id, direction, PROGRESS_BYTES / 10) is None
    assert cluster.role(1) is Role.LEADER


@pytest.mark.parametrize(
    ("node_id", "direction", "bytes_per_tick"),
    [(1, "sent", 0), (1, "received", 1), (2, "received", 1), (2, "sent", PROGRESS_BYTES)],
)
def test_only_moving_data_delays_an_election(cluster, node_id, direction, bytes_per_tick):
    control = Cluster(3)
    control.elect(1)
    ticks = run_without_messages(cluster, node_id, direction, bytes_per_tick)
    assert ticks is not None
    assert ticks == run_without_messages(control, node_id, direction, 0)


def test_a_broken_stream_still_starts_an_election_at_once(cluster):
    cluster[2].on_stream_broken(1)
    cluster[2].advance_clock(ELECTION_TIMEOUT_TICKS)
    assert cluster[2].quiet_peers() == []


@pytest.mark.parametrize(("in_flight", "drained"), [(3, 9000), (0, 0)], ids=["thin link", "hung process"])
def test_only_acknowledgements_that_were_awaited_count(in_flight, drained):
    total = DrainedBytes()
    assert [total.sample(TcpCounters(in_flight, acknowledged)) for acknowledged in (1000, 10_000)] == [
        0,
        drained,
    ]
