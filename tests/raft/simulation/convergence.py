"""The end phase of a history: everything is healed, and now the cluster must be live, and equal.

A safe cluster that never serves again is of no use: one leader, one new commit on all nodes and one read on
each of them are demanded within a bounded time.
"""

from typing import TYPE_CHECKING

from raftd.core.ready import Role
from tests.raft.simulation.checker import Violation, require
from tests.raft.simulation.faults import TICK

if TYPE_CHECKING:
    from tests.raft.simulation.simulation import Process, Simulation

LIVENESS_TIMEOUTS = 60
"""Within so many election timeouts the cluster must serve again; a long backlog may take longer while it
shrinks."""
ELECTIONS = 5
"""So many leaders, at most, until one stays."""
PEACEFUL_TIMEOUTS = 6
"""For so many election timeouts a leader must stay although nodes that were removed still run."""
EVENTS_BETWEEN_LOOKS = 10


def converge(simulation: Simulation) -> None:
    """Runs `simulation` until it is live; raises Violation when it does not get there."""
    simulation.calm_down()
    timeout = LIVENESS_TIMEOUTS * simulation.mix.election_timeout_ticks * TICK
    elections_max = simulation.marks["elections"] + ELECTIONS
    progress, deadline = 0, simulation.now + timeout
    proposed: tuple[int, int] | None = None
    served: dict[int, int] | None = None
    while True:
        processes = _members(simulation)
        leader = _undisputed_leader(processes)
        if leader is not None and (proposed is None or proposed[1] != leader.node.core.term):
            proposed = _propose(simulation, leader)
        elif leader is not None and proposed is not None and _all_applied(processes, leader, proposed[0]):
            if served is None:
                served = {process.node.node_id: process.reads_served for process in processes}
            if _all_read(simulation, processes, served):
                break
        for _ in range(EVENTS_BETWEEN_LOOKS):
            simulation.next()
        require(simulation.marks["elections"] <= elections_max, "Liveness", "one leader follows another")
        if _progress(simulation) > progress:
            progress, deadline = _progress(simulation), simulation.now + timeout
        elif simulation.now > deadline:
            raise Violation(f"Liveness: no progress for {LIVENESS_TIMEOUTS} election timeouts")
    if simulation.changes.removed_running():
        _demand_peace(simulation, leader)
    digests = {process.node.digest for process in processes}
    require(len(digests) == 1, "State Machine Safety", "replicas differ at the end")


def _demand_peace(simulation: Simulation, leader: Process) -> None:
    """Removed nodes do not hear the leader any more, and seek elections; that must not concern the others
    (thesis §4.2.3)."""
    term, generation = leader.node.core.term, leader.generation
    end = simulation.now + PEACEFUL_TIMEOUTS * simulation.mix.election_timeout_ticks * TICK
    while simulation.now < end:
        simulation.next()
    if term in simulation.terms_handed_over:
        return  # a TimeoutNow may arrive long after its leader has given the transfer up
    if leader.generation != generation:
        return  # a snapshot that it began to fetch during the faults has arrived, and restarted it
    raft = leader.node.core
    require((raft.role, raft.term) == (Role.LEADER, term), "Liveness", "a removed node deposes", leader.node)


def _members(simulation: Simulation) -> list[Process]:
    """Those that are members now, learners too."""
    return [
        it for it in simulation.processes.values() if simulation.changes.membership.names(it.node.node_id)
    ]


def _undisputed_leader(processes: list[Process]) -> Process | None:
    """The node that all nodes, including itself, consider the leader of the same term."""
    if not all(process.node.is_up for process in processes):
        return None  # A new member has no data yet.
    cores = [process.node.core for process in processes]
    first = cores[0]
    if first.leader is None or any(core.leader != first.leader or core.term != first.term for core in cores):
        return None
    leaders = [process for process in processes if process.node.node_id == first.leader]
    return leaders[0] if leaders and leaders[0].node.core.role is Role.LEADER else None


def _progress(simulation: Simulation) -> int:
    """Grows while a backlog is replicated and applied; elections alone are bounded apart from it."""
    return sum(
        len(process.node.disk.log) + process.node.applied_index for process in simulation.processes.values()
    )


def _propose(simulation: Simulation, leader: Process) -> tuple[int, int] | None:
    simulation.advance_clock(leader)
    proposed = simulation.clients.propose(leader)
    simulation.stepped(leader)
    return proposed


def _all_applied(processes: list[Process], leader: Process, index: int) -> bool:
    last_index = leader.node.core.last_index
    return last_index >= index and all(process.node.applied_index == last_index for process in processes)


def _all_read(simulation: Simulation, processes: list[Process], served: dict[int, int]) -> bool:
    """For each node, True if it has served a read since; the others are asked again."""
    missing = [process for process in processes if process.reads_served == served[process.node.node_id]]
    for process in missing:
        if not process.reads:
            simulation.clients.read(process)
    return not missing
