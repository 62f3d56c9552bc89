"""Which cut networks a cluster survives: a majority that is wholly connected must elect one leader and
keep it.

Hazards 14–16: partial partitions, bridges and chains, in which naive Rafts depose one leader after
another. Nothing heals here; `tests.raft.simulation` supplies the cluster, and checks safety in every graph.
"""

from collections.abc import Sequence
from itertools import chain, combinations, permutations

import pytest

from raftd.core.ready import Role
from tests.raft.simulation.faults import TICK
from tests.raft.simulation.simulation import Simulation

TIMEOUT_TICKS = 20
TIMEOUT = TIMEOUT_TICKS * TICK
QUIET = {
    "change_gap": 0,
    "newcomers": 0,
    "faults": (),
    "loss": 0.0,
    "duplication": 0.0,
    "stragglers": 0.0,
    "delay_min": 2,
    "delay_max": 80,
    "sync_min": 40,
    "sync_max": 40,
    "apply_delay": 0,
    "lazy_turns": 0.0,
    "bootstrapped": True,
    "election_timeout_ticks": TIMEOUT_TICKS,
    "heartbeat_ticks": 3,
    "max_append_bytes": 4096,
    "max_inflight_appends": 16,
    "max_uncommitted_bytes": 100_000,
    "log_cache_bytes": 100_000,
    "client_gap": 200,
    "burst_max": 1,
    "read_share": 0.1,
}

Edges = frozenset[tuple[int, int]]
"""(a, b): messages pass from a to b."""


def cluster_led_by(leader: int, node_count: int, seed: int) -> Simulation:
    """A cluster at work under that leader."""
    simulation = Simulation(seed, node_count=node_count, focus=QUIET)
    simulation.begin()
    for _ in range(50):
        run_for(simulation, TIMEOUT)
        leaders = [n for n in simulation.voters if simulation.nodes[n].core.role is Role.LEADER]
        if leaders == [leader]:
            return simulation
        if leaders:
            simulation.transfer(leaders[0], leader)
    raise AssertionError(f"n{leader} does not get to lead: {simulation.state()}")


def run_for(simulation: Simulation, duration: int) -> None:
    end = simulation.now + duration
    while simulation.now < end:
        simulation.next()


def require_stable_leader(edges: Edges, leader: int, node_count: int, seed: int) -> None:
    """Within 10 election timeouts somebody leads and acknowledges writes; in the next 10 nobody else does."""
    simulation = cluster_led_by(leader, node_count, seed)
    for sender, receiver in permutations(simulation.voters, 2):
        if (sender, receiver) not in edges:
            simulation.network.cut(sender, receiver)
    run_for(simulation, 10 * TIMEOUT)
    elections, acknowledged = simulation.marks["elections"], simulation.marks["acknowledged"]
    run_for(simulation, 10 * TIMEOUT)
    facts = f"n{leader} led when only {sorted(edges)} were left; {simulation.state()}"
    assert simulation.marks["acknowledged"] > acknowledged, f"no writes: {facts}"
    assert simulation.marks["elections"] == elections, f"no peace: {facts}"


def has_connected_majority(edges: Edges, node_count: int) -> bool:
    majorities = combinations(range(1, node_count + 1), node_count // 2 + 1)
    return any(all(link in edges for link in permutations(majority, 2)) for majority in majorities)


def graphs_of(links: Sequence[Edges], node_count: int) -> list[Edges]:
    """All graphs of these links with a connected majority, without those that differ only in the names of
    nodes other than n1."""
    renamings = [(0, 1, *others) for others in permutations(range(2, node_count + 1))]
    seen: set[Edges] = set()
    found = []
    for bits in range(1 << len(links)):
        graph = frozenset(
            chain.from_iterable(it for position, it in enumerate(links) if bits >> position & 1)
        )
        if graph not in seen and has_connected_majority(graph, node_count):
            seen.update(frozenset((to[a], to[b]) for a, b in graph) for to in renamings)
            found.append(graph)
    return found


ONE_WAY = [frozenset([link]) for link in permutations((1, 2, 3), 2)]
BOTH_WAYS = [frozenset([(a, b), (b, a)]) for a, b in combinations((1, 2, 3, 4, 5), 2)]
CHUNKS = 4
"""Lets several workers share the graphs."""


@pytest.mark.parametrize("chunk", range(CHUNKS))
@pytest.mark.slow
def test_three_nodes_in_every_directed_graph(chunk: int) -> None:
    graphs = graphs_of(ONE_WAY, 3)
    assert len(graphs) == 21
    for seed, graph in list(enumerate(graphs))[chunk::CHUNKS]:
        require_stable_leader(graph, 1, 3, seed)


@pytest.mark.slow
@pytest.mark.parametrize("chunk", range(CHUNKS))
def test_five_nodes_in_every_undirected_graph(chunk: int) -> None:
    graphs = graphs_of(BOTH_WAYS, 5)
    assert len(graphs) == 55
    for seed, graph in enumerate(graphs[chunk::CHUNKS]):
        require_stable_leader(graph, 1, 5, seed)


@pytest.mark.sample("1-1-3", "2-1-3")
@pytest.mark.parametrize("node_count", [3, 5])
@pytest.mark.parametrize("leader", [1, 2, 3])
@pytest.mark.parametrize("victim", [1, 2, 3])
def test_one_hung_disk_stops_nobody(node_count: int, leader: int, victim: int) -> None:
    """Hazard 18: a leader that can no longer write steps down, and a stuck follower is not needed."""
    simulation = cluster_led_by(leader, node_count, seed=victim)
    simulation.slow_disk(victim, factor=10**6, duration=10**9)
    run_for(simulation, 10 * TIMEOUT)
    elections, acknowledged = simulation.marks["elections"], simulation.marks["acknowledged"]
    run_for(simulation, 10 * TIMEOUT)
    assert simulation.marks["acknowledged"] > acknowledged, f"no writes: {simulation.state()}"
    assert simulation.marks["elections"] == elections, f"no peace: {simulation.state()}"
    assert simulation.nodes[victim].core.role is not Role.LEADER, simulation.state()


@pytest.mark.slow
@pytest.mark.parametrize("leader", [1, 2, 3])
def test_disks_that_are_slow_everywhere_depose_nobody(leader: int) -> None:
    """A sync of an election timeout and more, but the same for all."""
    simulation = cluster_led_by(leader, 3, seed=leader)
    for node_id in simulation.voters:
        simulation.slow_disk(node_id, factor=60, duration=10**9)
    elections, acknowledged = simulation.marks["elections"], simulation.marks["acknowledged"]
    run_for(simulation, 40 * TIMEOUT)
    assert simulation.marks["acknowledged"] > acknowledged, f"no writes: {simulation.state()}"
    assert simulation.marks["elections"] == elections, f"deposed: {simulation.state()}"
