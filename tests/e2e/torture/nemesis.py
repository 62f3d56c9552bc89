"""Chooses faults by a seed, and brings them about: one of the machines, one of the network, or both."""

from collections.abc import Iterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import NamedTuple

import trio

from tests.e2e.torture.cluster import Cluster
from tests.e2e.torture.faults import clocks, disks, members, mild, network, processes
from tests.e2e.torture.faults import names as name_servers
from tests.e2e.torture.faults.fault import Fault, Scene, Target
from tests.e2e.torture.report import Span

FAULTS = {
    it.name: it
    for family in (processes, network, disks, clocks, name_servers, members)
    for it in family.FAULTS
}
MILD_FAULTS = {fault.name: fault for fault in mild.FAULTS}
HOLD_S = (0.3, 6.0)
SECOND_FAULT_CHANCE = 0.35
ANSWER_WAIT_S = 2.0


class Strike(NamedTuple):
    fault: Fault
    target: Target
    seed: float


def named(text: str) -> list[tuple[Fault, Target]]:
    """Return what `kill` or `kill:leader` stands for. Raises KeyError or ValueError."""
    name, _, target = text.partition(":")
    fault = (FAULTS | MILD_FAULTS)[name]
    if target and Target(target) not in fault.targets:
        raise ValueError(f"{name} cannot strike {target}")
    return [(fault, each) for each in ([Target(target)] if target else fault.targets)]


def episodes(seed: int, names: Sequence[str]) -> Iterator[list[Strike]]:
    """Yield strikes that come together, without end. Each name has its turn before any has the next."""
    random = Random(seed)
    of_network = [name for name in names if all(fault in network.FAULTS for fault, _ in named(name))]

    def strike(name: str) -> Strike:
        return Strike(*random.choice(named(name)), random.random())

    while True:
        for name in random.sample(names, len(names)):
            first = strike(name)
            may_pair = of_network and name not in of_network and not first.fault.alone
            is_pair = may_pair and random.random() < SECOND_FAULT_CHANCE
            yield [first, strike(random.choice(of_network))] if is_pair else [first]


async def play(cluster: Cluster, episode: Sequence[Strike]) -> None:
    """Strike while calls are in flight, heal, and wait until all is well. Raises ClusterFailed."""
    report = cluster.report
    with trio.move_on_after(ANSWER_WAIT_S):
        await report.answers.park()
    async with trio.open_nursery() as nursery:
        for strike in episode:
            nursery.start_soon(_strike, cluster, strike, len(episode) == 1)
    healed_at = report.now()
    await cluster.until_whole()
    report.say(f"whole after {report.now() - healed_at:.1f} s")


async def _strike(cluster: Cluster, strike: Strike, is_alone: bool) -> None:
    fault, target, seed = strike
    report, random = cluster.report, Random(seed)
    hold_s, victims = random.uniform(*HOLD_S), target.choose(cluster, random)
    span = Span(f"{fault.name}:{target.value}", [it.name for it in victims], report.now(), report.now())
    report.faults.append(span)
    report.say(f"{span.what} strikes {' '.join(span.machines)}")
    try:
        async with asynccontextmanager(fault.act)(Scene(cluster, victims, random)):
            await trio.sleep(hold_s)
            if is_alone and target in fault.tolerated:
                await cluster.until_served()
                report.counts["faults with a write demanded"] += 1
    finally:
        span.ended = report.now()
    report.say(f"{span.what} is healed")
