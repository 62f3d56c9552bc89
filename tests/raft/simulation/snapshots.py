"""Log trimming and snapshots: disks drop old entries, and a node whose core asks for a snapshot gets
another node's state.

The state is that of the source's disk at the moment of the first part. Others follow, and something may
happen between any two. Then it is installed at once, and the node restarts from it; a crash may come just
before or just after.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.raft.simulation.node import Node
    from tests.raft.simulation.simulation import Process, Simulation

TRIM = 0.3
"""The chance that a disk forgets entries after a sync, if there are any that it need not keep."""

PARTS_MAX = 5
CRASH = 0.1
"""The chance of a crash just before an installation, and of one just after it, in histories with faults."""


@dataclass(slots=True)
class Fetch:
    """One copy in flight. The generations are those of the processes that began it."""

    node_id: int
    generation: int
    source: int
    source_generation: int
    parts_left: int
    is_begun: bool = False


class Snapshots:
    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._in_flight: dict[int, Fetch] = {}

    def trim(self, node: Node) -> None:
        """Lets the disk forget some of the entries that it need not keep, now and then."""
        simulation, disk = self._simulation, node.disk
        spare = disk.last_to_trim() - simulation.mix.log_kept - disk.base_index
        if spare > 0 and simulation.random.random() < TRIM:
            base_index = disk.base_index + simulation.between(1, spare)
            simulation.journal.record(("trim", node.node_id, base_index))
            simulation.marks["logs trimmed"] += 1
            disk.trim(base_index)

    def fetch(self, node_id: int, source: int) -> None:
        """Begins to copy the state of `source`, unless a copy is in flight already, wherever it comes
        from."""
        simulation = self._simulation
        generation = simulation.processes[node_id].generation
        in_flight = self._in_flight.get(node_id)
        if in_flight is not None and in_flight.generation == generation:
            return
        source_generation = simulation.processes[source].generation
        parts = simulation.between(1, PARTS_MAX)
        fetch = Fetch(node_id, generation, source, source_generation, parts)
        self._in_flight[node_id] = fetch
        self._continue(fetch)

    def _continue(self, fetch: Fetch) -> None:
        simulation = self._simulation
        delay = simulation.between(1, simulation.mix.fetch_max // PARTS_MAX)
        simulation.at(simulation.now + delay, self._take_part, fetch)

    def _take_part(self, fetch: Fetch) -> None:
        simulation = self._simulation
        process, source = simulation.processes[fetch.node_id], simulation.processes[fetch.source]
        if process.generation != fetch.generation:
            return
        if (
            source.generation != fetch.source_generation
            or not source.node.is_up
            or simulation.network.is_cut(fetch.node_id, fetch.source)
        ):
            simulation.marks["snapshots interrupted"] += 1
            del self._in_flight[fetch.node_id]
            return
        resumed_at = max(process.paused_until, source.paused_until)
        if resumed_at > simulation.now:
            simulation.at(resumed_at, self._take_part, fetch)
            return
        if not fetch.is_begun:
            fetch.is_begun = True
            simulation.journal.record(("fetch", fetch.node_id, f"n{fetch.source}"))
            process.node.fetch(source.node)
        fetch.parts_left -= 1
        if fetch.parts_left:
            self._continue(fetch)
        else:
            self._finish(process)

    def _finish(self, process: Process) -> None:
        """All parts are here: installs them, unless the node has come as far by itself."""
        simulation, node = self._simulation, process.node
        del self._in_flight[node.node_id]
        chance = simulation.random.random() if simulation.mix.faults else 1.0
        if chance < CRASH:
            simulation.crash(node.node_id)
            simulation.schedule_start(node.node_id, simulation.between(1, 2 * simulation.mix.repair_after))
            return
        simulation.journal.record(("install", node.node_id))
        if not node.install():
            simulation.marks["snapshots outdated"] += 1
            return
        is_kept = node.disk.base_index < node.disk.applied_index
        simulation.marks["snapshots installed"] += 1
        if node.disk.log[-1].term > node.disk.hard_state.term:
            simulation.marks["snapshots of an unknown term"] += 1
        simulation.marks["logs kept by a snapshot" if is_kept else "logs replaced by a snapshot"] += 1
        simulation.ended(process)
        if simulation.random.random() < 0.5:
            simulation.break_streams(node.node_id, is_noticed=True)
        if chance < 2 * CRASH:
            simulation.schedule_start(node.node_id, simulation.between(1, 2 * simulation.mix.repair_after))
        else:
            simulation.start(node.node_id)
