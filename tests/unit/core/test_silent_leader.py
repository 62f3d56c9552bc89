"""The election that follows a leader's silence, on links and disks that take time."""

from collections import defaultdict
from random import Random

import pytest

from raftd.core.follower import SLOTS_PER_TIMEOUT, Follower
from raftd.core.messages import (
    Heartbeat,
    RequestVote,
)
from raftd.core.ready import Role
from tests.unit.core.cluster import ELECTION_TIMEOUT_TICKS as TIMEOUT
from tests.unit.core.cluster import Cluster, log_of

SEEDS = 6


class TimedCluster(Cluster):
    """A message takes between half of `delay` and `delay` ticks, depending on its link, and a sync between
    half of `sync` and `sync`."""

    def __init__(self, size, seed, delay=0, sync=0):
        super().__init__(size, seed, batch_ticks=10)
        self.random, self.now, self.sync_ticks = Random(seed), 0, sync
        self.first = self.random.choice(self.voters)
        self.elect(self.first)
        self.delays = defaultdict(lambda: self.random.randint(delay // 2, delay))
        self.arrivals, self.synced_at = defaultdict(list), {}
        self.is_stalled = False

    def run(self, ticks, put_every=0):
        for _ in range(ticks):
            self.now += 1
            running = [node for node in self.voters if not (self.is_stalled and node == self.first)]
            for node in running:
                self[node].advance_clock(1)
            if put_every and self.now % put_every == 0:
                self.put(self.first)
            self._exchange(running)
            for node in running:
                self[node].tick(0)
            self._exchange(running)

    def _exchange(self, running):
        while True:
            for node in running:
                self._use_disk(node)
            wire, self.wire = self.wire, []
            for sender, envelope in wire:
                delay = self.delays[frozenset((sender, envelope.to))]
                self.arrivals[self.now + delay].append((sender, envelope))
            if self.now not in self.arrivals:
                return
            for sender, (to, message) in self.arrivals.pop(self.now):
                if to in running:
                    self[to].step(sender, message)

    def _use_disk(self, node):
        disk = self.nodes[node].disk
        disk.is_held = True
        self.collect_messages([node])
        if any(ready.entries or ready.hard_state for ready in disk.queue):
            takes = self.random.randint(self.sync_ticks // 2, self.sync_ticks)
            if self.now < self.synced_at.setdefault(node, self.now + takes):
                return
            del self.synced_at[node]
        disk.is_held = False
        self.collect_messages([node])

    def fail_over(self, put_every):
        """Return the ticks from the leader's last moment until it has a successor."""
        self.run(2 * TIMEOUT + self.random.randrange(20), put_every)
        self.is_stalled = True
        for ticks in range(10 * TIMEOUT):
            if self.leader() != self.first:
                return ticks
            self.run(1)
        raise AssertionError("nobody is elected")


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(("put_every", "slack"), [(1, TIMEOUT // 6), (0, TIMEOUT // 3)], ids=["busy", "idle"])
def test_a_successor_is_elected_just_after_one_timeout(size, put_every, slack):
    for seed in range(SEEDS):
        assert TIMEOUT <= TimedCluster(size, seed).fail_over(put_every) <= TIMEOUT + slack, seed


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(("delay", "sync"), [(8, 0), (0, 16), (8, 16)], ids=["distant", "slow disks", "both"])
def test_the_first_election_succeeds(size, delay, sync):
    for seed in range(SEEDS):
        cluster = TimedCluster(size, seed, delay, sync)
        cluster.fail_over(put_every=seed % 3)
        cluster.run(2 * TIMEOUT)
        assert cluster[cluster.leader()].term == 2, seed


@pytest.mark.parametrize("size", [3, 5])
def test_members_with_random_timers_take_part(size, monkeypatch):
    """Every other member draws its timeout, as earlier releases do."""
    in_slot = Follower._ticks_until_slot
    monkeypatch.setattr(
        Follower,
        "_ticks_until_slot",
        lambda it: it._timeout_ticks if it._replica.node_id % 2 else in_slot(it),
    )
    for seed in range(SEEDS):
        cluster = TimedCluster(size, seed, delay=1, sync=1)
        assert cluster.fail_over(put_every=1) < 2 * TIMEOUT, seed
        assert cluster[cluster.leader()].term == 2, seed


@pytest.mark.parametrize("put_every", [0, 1, 7, 45])
def test_a_stall_just_below_the_timeout_causes_no_election(put_every):
    for phase in range(0, 20, 3):
        cluster = TimedCluster(3, phase)
        cluster.run(2 * TIMEOUT + phase, put_every)
        cluster.is_stalled = True
        cluster.run(TIMEOUT - 3)
        cluster.is_stalled = False
        cluster[cluster.first].tick(cluster[cluster.first].ticks_until_due())
        cluster.run(TIMEOUT, put_every)
        assert {cluster[node].term for node in cluster.voters} == {1}, phase


def test_a_candidate_that_cannot_win_holds_the_others_back_only_once():
    cluster = Cluster(3)
    cluster.elect(3)
    for _ in range(2 * TIMEOUT):
        cluster[1].tick()
        if cluster.role(1) is Role.PRE_CANDIDATE:
            return
        cluster.ask(1, 2, RequestVote(2, 1, 1, True, False))
    pytest.fail("node 1 never campaigns")


def test_a_candidate_with_a_short_log_does_not_disturb_the_follower_of_a_live_leader():
    cluster = Cluster(3)
    cluster.elect(3)
    for _ in range(3 * TIMEOUT):
        cluster.ask(1, 2, RequestVote(2, 0, 0, True, False))
        assert cluster[1].leader == 3
        cluster.tick(1)


def follower_of_four(node_id):
    cluster = Cluster(5, logs={node_id: log_of(1)})
    cluster.ask(node_id, 4, Heartbeat(1, 0, 1))
    return cluster[node_id]


HEARTBEAT = Cluster()[1]._replica.config.heartbeat_ticks
IDLE_HEARTBEAT = Cluster()[1]._replica.config.idle_heartbeat_ticks
SLOT = TIMEOUT // SLOTS_PER_TIMEOUT
OVERDUE = HEARTBEAT + TIMEOUT
"""The first slot begins one election timeout after the leader's next message was due."""


def test_followers_campaign_in_the_order_of_their_ids_without_the_leaders():
    due = [follower_of_four(it).ticks_until_due() for it in (5, 3, 2, 1)]
    assert due == [OVERDUE + rank * SLOT for rank in range(4)]


@pytest.mark.parametrize(
    ("pauses", "allowed"),
    [
        pytest.param([HEARTBEAT + 5], HEARTBEAT + 5, id="the last pause"),
        pytest.param([2 * IDLE_HEARTBEAT], IDLE_HEARTBEAT, id="at most that of an idle leader"),
        pytest.param([HEARTBEAT + 5, 1, 1], HEARTBEAT + 5 - 2, id="a tick less for each prompt message"),
    ],
)
def test_a_follower_allows_for_the_leaders_recent_pauses(pauses, allowed):
    follower = follower_of_four(5)
    for pause in pauses:
        follower.tick(pause)
        follower.step(4, Heartbeat(1, 0, 1))
    assert follower.ticks_until_due() == allowed + TIMEOUT


@pytest.mark.parametrize(
    ("last", "due_at"),
    [
        pytest.param(1, OVERDUE + 3 * SLOT + TIMEOUT // 2, id="good log: half a timeout after its own slot"),
        pytest.param(0, OVERDUE, id="short log: in the candidate's slot"),
    ],
)
def test_a_follower_makes_way_only_for_a_candidate_that_can_win(last, due_at):
    follower, silence = follower_of_four(1), TIMEOUT + SLOT  # it has stopped believing in the leader
    follower.tick(silence)
    follower.step(5, RequestVote(2, last, last, True, False))
    assert silence + follower.ticks_until_due() == due_at
