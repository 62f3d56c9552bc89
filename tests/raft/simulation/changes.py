"""Changes the membership by a real leader's rules, and filters messages by the rules of real links.

A new node becomes a learner, gets a snapshot that names it, and becomes a voter when it has caught up. A
leader that is to be removed hands over first. A removed node continues until a member refuses to hear it; it
never returns, but new ones come.
"""

from typing import TYPE_CHECKING

from raftd.core.members import Members
from raftd.core.messages import REPLIES, Message
from raftd.core.progress import ProgressState
from raftd.core.quorum import majority
from raftd.core.ready import Role
from tests.raft.simulation.faults import TICK
from tests.raft.simulation.members import Membership, payload_of

if TYPE_CHECKING:
    from tests.raft.simulation.node import Node
    from tests.raft.simulation.simulation import Process, Simulation

VOTERS_MAX = 6
CAUGHT_UP_ENTRIES = 5
DEPOSED = 0.3
"""The chance that a leader is cut off while only some have its change, in histories with faults."""


class Changes:
    def __init__(self, simulation: Simulation) -> None:
        self.are_active = True
        self._simulation = simulation
        self._next_id = simulation.mix.node_count + 1
        self._last_id = simulation.mix.node_count + simulation.mix.newcomers
        self._attempts = 0
        self._leaving: int | None = None
        """A leader that is to be removed, and hands over before."""
        self.membership = Membership(Members(simulation.voters))
        """The members by the last entry that any node has applied."""
        self._stopped: set[int] = set()

    # Changes.

    def make(self) -> None:
        """Some leader, perhaps one that was replaced, is asked for a change; and again later."""
        simulation = self._simulation
        if not self.are_active:
            return
        simulation.at(simulation.now + simulation.between(1, 2 * simulation.mix.change_gap), self.make)
        leaders = [p for p in simulation.awake_processes() if p.node.core.role is Role.LEADER]
        if not leaders:
            return
        process = simulation.random.choice(leaders)
        simulation.advance_clock(process)
        if process.node.core.role is Role.LEADER:
            self._change(process)
        simulation.stepped(process)

    def _change(self, leader: Process) -> None:
        simulation, node = self._simulation, leader.node
        present = simulation.checker.views[node.node_id].members
        after = self._choose(node, present)
        if after is None:
            return
        if node.node_id not in after.voters:
            self._leaving = node.node_id
            simulation.transfer(node.node_id, None)
            return
        self._attempts += 1
        payload = payload_of(after, self._attempts)
        simulation.journal.record(("change", node.node_id, payload))
        answer = node.change(payload)
        if answer is None:
            simulation.marks["changes refused"] += 1
            return
        leader.proposals[answer[0]] = (answer[1], payload)
        if simulation.mix.faults and simulation.random.random() < DEPOSED:
            delay = simulation.between(1, simulation.mix.delay_max // 3)
            simulation.at(simulation.now + delay, simulation.nemesis.strike, "depose leader")
        if self._next_id in after.learners:
            self._join(self._next_id)
            self._next_id += 1

    def _choose(self, leader: Node, present: Members) -> Members | None:
        """The members after one change that the rules allow."""
        random = self._simulation.random
        voters, learners = present
        followers = leader.core.status().followers
        timeout = leader.config.election_timeout_ticks
        heard = {it.node_id for it in followers if it.ticks_since_contact < timeout} | {leader.node_id}
        ready = [
            it.node_id
            for it in followers
            if it.node_id in learners and it.node_id in heard and it.state is ProgressState.REPLICATE
            if leader.core.commit_index - it.match_index < CAUGHT_UP_ENTRIES
        ]
        removable = [
            node_id
            for node_id in (*voters, *learners)
            if len(heard & set(voters) - {node_id}) >= majority(len(set(voters) - {node_id}))
        ]
        if self._leaving in removable and self._leaving != leader.node_id:
            return _without(present, self._leaving)
        if ready and random.random() < 0.8:
            promoted = random.choice(ready)
            return Members((*voters, promoted), tuple(it for it in learners if it != promoted))
        if learners and random.random() < 0.7:
            return None  # They come first.
        has_capacity = len(voters) < self._simulation.between(2, VOTERS_MAX)
        if has_capacity and self._next_id <= self._last_id:
            self._simulation.add_newcomer(self._next_id)
            return Members(voters, (*learners, self._next_id))
        if leader.node_id in removable and random.random() < 0.3:
            return _without(present, leader.node_id)
        return _without(present, random.choice(removable)) if removable else None

    # Results of changes.

    def applied(self, membership: Membership) -> None:
        """A node has applied an entry that names members; the first one to do so shows what has changed."""
        before, marks = self.membership, self._simulation.marks
        if membership.changed_at <= before.changed_at:
            return
        self.membership = membership
        if removed := membership.removed - before.removed:
            marks["member removed"] += 1
            marks["leader removed after hand-over"] += self._leaving in removed
        elif set(before.members.voters) < set(membership.members.voters):
            marks["member promoted"] += 1
        else:
            marks["member added"] += 1

    # A new node's steps to membership.

    def _join(self, node_id: int) -> None:
        """It asks leaders for a snapshot, until one that knows it as a member gives it."""
        simulation = self._simulation
        node = simulation.nodes[node_id]
        if node.disk.membership.names(node_id):
            return
        for process in simulation.awake_processes():
            if process.node.core.role is Role.LEADER and process.node.membership.names(node_id):
                if process.node.disk.membership.names(node_id):
                    simulation.snapshots.fetch(node_id, process.node.node_id)
                else:
                    simulation.sync_soon(process)
        timeout = simulation.mix.election_timeout_ticks * TICK
        simulation.at(simulation.now + simulation.between(1, timeout), self._join, node_id)

    # Links.

    def may_run(self, node: Node) -> bool:
        """True for a member, as far as its own disk says and nobody has told it otherwise."""
        return node.disk.membership.names(node.node_id) and node.node_id not in self._stopped

    def knows_address(self, node: Node, peer: int, message: Message) -> bool:
        """Members are dialled once they are applied. Answers return on the stream of the question."""
        return isinstance(message, REPLIES) or node.membership.names(peer)

    def accepts(self, node: Node, sender: Node) -> bool:
        """A node refuses those that it knows to be removed, and unknown nodes, unless these name a later
        change than it has applied."""
        simulation, ours, peer = self._simulation, node.membership, sender.node_id
        if peer in ours.removed and simulation.mix.refuses_removed:
            timeout = simulation.mix.election_timeout_ticks * TICK
            simulation.at(simulation.now + simulation.between(1, timeout), self._stop, peer)
            return False
        if not ours.names(peer):
            if sender.membership.changed_at <= ours.changed_at and simulation.mix.refuses_removed:
                return False
            if node.admit(peer):
                simulation.journal.record(("admit", node.node_id, f"n{peer}"))
        return True

    def removed_running(self) -> list[int]:
        """Nodes that were removed and do not know it."""
        nodes = self._simulation.nodes
        return [node_id for node_id in sorted(self.membership.removed) if nodes[node_id].is_up]

    def _stop(self, node_id: int) -> None:
        """It has been told that it was removed."""
        if node_id not in self._stopped:
            self._stopped.add(node_id)
            self._simulation.marks["told of its removal"] += 1
            if self._simulation.nodes[node_id].is_up:
                self._simulation.crash(node_id)
            self._simulation.leave(node_id)


def _without(members: Members, node_id: int) -> Members:
    voters, learners = (tuple(it for it in part if it != node_id) for part in members)
    return Members(voters, learners)
