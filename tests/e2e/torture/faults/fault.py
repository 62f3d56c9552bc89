"""What a kind of fault is, and whom it strikes."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from random import Random

from tests.e2e.torture.cluster import Cluster
from tests.e2e.torture.machine import Machine
from tests.harness.service.table import Effect


class Target(Enum):
    FOLLOWER = "follower"
    LEADER = "leader"
    MAJORITY = "majority"
    ALL = "all"
    PROXY = "proxy"
    PROXIES = "proxies"

    def choose(self, cluster: Cluster, random: Random) -> list[Machine]:
        nodes = random.sample(cluster.nodes, len(cluster.nodes))
        return {
            Target.FOLLOWER: [node for node in nodes if node is not cluster.leader][:1],
            Target.LEADER: [cluster.leader],
            Target.MAJORITY: nodes[: len(nodes) // 2 + 1],
            Target.ALL: nodes,
            Target.PROXY: [random.choice(cluster.proxies)],
            Target.PROXIES: cluster.proxies,
        }[self]


ONE_NODE = (Target.FOLLOWER, Target.LEADER)
ANY_NODES = (*ONE_NODE, Target.MAJORITY, Target.ALL)
ONE_MACHINE = (*ONE_NODE, Target.PROXY)
ANY_MACHINES = tuple(Target)


@dataclass(frozen=True, slots=True)
class Scene:
    cluster: Cluster
    victims: list[Machine]
    random: Random
    also_struck: list[Machine] = field(default_factory=list)
    """The other members that the fault has cut off from the leader."""

    @property
    def others(self) -> list[Machine]:
        return [node for node in self.cluster.nodes if node not in self.victims]

    def restart(self) -> None:
        for victim in self.victims:
            victim.start()

    @contextmanager
    def control(self, name: str, value: int) -> Iterator[None]:
        """Set one of the victims' `Controls` while the block runs."""
        before = {victim: getattr(victim.controls, name) for victim in self.victims}
        for victim in self.victims:
            setattr(victim.controls, name, value)
        yield
        for victim, usual in before.items():
            setattr(victim.controls, name, usual)


@dataclass(frozen=True, slots=True)
class Fault:
    """`act` brings the fault about, yields while it lasts, and heals it. If it strikes a target in
    `tolerated`, the cluster must take writes meanwhile. `alone` rules out a second fault beside it.

    `effect`, `sync_s`, `recurs`, `reboots` and `lags` place it in `tests.harness.service.table`. A fault that
    wears something down must `last_s` at least, when it strikes all."""

    act: Callable[[Scene], AsyncIterator[None]]
    targets: tuple[Target, ...]
    tolerated: tuple[Target, ...] = ONE_MACHINE
    alone: bool = False
    effect: Effect = Effect.OUT
    sync_s: float = 0.0
    recurs: bool = False
    reboots: bool = False
    lags: bool = False
    last_s: float = 0.0

    @property
    def name(self) -> str:
        return self.act.__name__.replace("_", "-")
