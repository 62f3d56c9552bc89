"""For how long a finished wait counts against its member."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftd.duties.health.waits import RECENT_S, SAMPLE_S, Waits
from raftd.shared.pb.peer_pb2 import LeadersView


class Follower:
    """It has received, synced and applied ten entries, unless a test says otherwise."""

    def __init__(self):
        self.node = Mock(commit_index=0, applier=Mock(flush=None), health=Mock(forwarding=[]))
        self.links = Mock(data_bytes_from=lambda _: 0, forwarded_bytes=lambda _: 0)
        self.waits = Waits(self.node, self.links, 0.8)

    def spend(self, seconds, received=10, synced=10, applied=10, leader=1):
        node = self.node
        node.raft_status.return_value = SimpleNamespace(last_index=received, last_term=1, term=1)
        node.log_writes, node.tables.applied_index, node.soft_state.leader = (10, synced), applied, leader
        for _ in range(round(seconds / SAMPLE_S)):
            self.waits.sample(LeadersView(last_index=10, commit_index=10) if leader else None, Mock())
        return self.waits.recent_ms


@pytest.mark.parametrize("behind", ["received", "applied"])
def test_lag_counts_only_until_the_member_has_caught_up(behind):
    follower = Follower()
    assert follower.spend(3.2, **{behind: 5}) == 3000
    assert follower.spend(SAMPLE_S) == 0
    assert follower.waits.longest_ms == 3000, "it still excuses the others"


def test_one_finished_sync_does_not_cure_a_slow_disk():
    follower = Follower()
    follower.spend(1.2, synced=9)
    assert follower.spend(RECENT_S - SAMPLE_S) == 1000
    assert follower.spend(SAMPLE_S) == 0


def test_the_time_without_a_leader_does_not_age_forwarded_writes():
    follower = Follower()
    follower.links.can_forward_to.return_value = False
    assert follower.spend(0.6) == 400
    follower.spend(5, leader=None)
    assert follower.spend(0.4) == 200
