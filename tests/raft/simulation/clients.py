"""The clients of a history: they write and read at random nodes, most often at the leader, and check what
they are told."""

from typing import TYPE_CHECKING

from raftd.core.messages import Entry
from raftd.core.ready import Role, SoftState
from tests.raft.simulation.checker import require
from tests.raft.simulation.evaluation import Writer

if TYPE_CHECKING:
    from tests.raft.simulation.node import Node
    from tests.raft.simulation.simulation import Process, Simulation


class Clients:
    def __init__(self, simulation: Simulation) -> None:
        self.are_active = True
        self._simulation = simulation
        self._requests = 0
        self._writers: dict[tuple[int, int], Writer] = {}
        """By the node, and how often it has started."""

    def ask(self) -> None:
        """One of them writes or reads, and another one will later."""
        if not self.are_active:
            return
        simulation, mix, random = self._simulation, self._simulation.mix, self._simulation.random
        simulation.at(simulation.now + simulation.between(1, 2 * mix.client_gap), self.ask)
        awake = simulation.awake_processes()
        if not awake:
            return
        process = awake[int(random.random() * len(awake))]
        reads = random.random() < mix.read_share
        if random.random() < (0.4 if reads else 0.9):
            leaders = [p for p in awake if p.node.core.role is Role.LEADER]
            if leaders:
                process = leaders[int(random.random() * len(leaders))]
        if reads:
            self.read(process)
            return
        simulation.advance_clock(process)
        for _ in range(simulation.between(1, mix.burst_max)):
            self.propose(process)
        simulation.stepped(process)

    def propose(self, process: Process) -> tuple[int, int] | None:
        self._requests += 1
        payload = b"c%d" % self._requests
        writer = self._writer(process)
        if process.node.core.refusal(len(payload)) is None:
            payload = writer.evaluate(payload)
        self._simulation.journal.record(("propose", process.node.node_id, payload))
        answer = process.node.propose(payload)
        if answer is None:
            self._simulation.marks["proposals refused"] += 1
            writer.refused(payload)
        else:
            process.proposals[answer[0]] = (answer[1], payload)
            writer.proposed(*answer, payload)
        return answer

    def _writer(self, process: Process, applied_index: int | None = None) -> Writer:
        """Return the evaluator of this node's current process, given the entries that it has applied."""
        node = process.node
        key = node.node_id, node.starts
        if key not in self._writers:
            index = node.applied_index if applied_index is None else applied_index
            applied = self._simulation.checker.committed[:index]
            self._writers[key] = Writer(self._simulation.make_decisions, applied)
        return self._writers[key]

    def took(self, process: Process, soft_state: SoftState) -> None:
        self._writer(process).took(soft_state)

    def read(self, process: Process) -> None:
        """A linearizable read must see all that anybody knew to be committed when it began."""
        self._simulation.advance_clock(process)
        self._requests += 1
        process.reads[self._requests] = len(self._simulation.checker.committed)
        self._simulation.journal.record(("read", process.node.node_id, self._requests))
        process.node.read(self._requests)
        self._simulation.stepped(process)

    def applied(self, process: Process, entry: Entry) -> None:
        """Answer the client that waits at this node for the entry's index."""
        core = process.node.core
        writer = self._writer(process, entry.index - 1)
        if writer.applied(entry, core.term, leads=core.role is Role.LEADER):
            self._simulation.marks["evaluated writes"] += 1
        proposal = process.proposals.pop(entry.index, None)
        if proposal is None:
            return
        term, payload = proposal
        if term == entry.term:
            is_own = payload == entry.payload
            require(is_own, "Proposed Once", process.node, "acknowledges", payload, "for", entry)
            self._simulation.marks["acknowledged"] += 1
        else:
            self._simulation.marks["proposals overwritten"] += 1

    def read_done(self, process: Process, token: int, index: int | None) -> None:
        marks = self._simulation.marks
        node: Node = process.node
        floor = process.reads.pop(token, None)
        require(floor is not None, "Reads", node, "answers unasked or twice:", token)
        if index is None:
            marks["reads failed"] += 1
            return
        require(
            index >= (floor or 0), "Linearizability", node, f"reads at {index}, committed before: {floor}"
        )
        require(node.applied_index >= index, "Linearizability", node, "reads at", node.applied_index)
        role = "leader" if node.core.role is Role.LEADER else "followers"
        marks[f"reads on {role}"] += 1
        process.reads_served += 1
