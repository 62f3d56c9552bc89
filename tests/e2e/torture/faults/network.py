"""Links that are cut, lossy or slow (hazards 14, 15). Clients reach all nodes unless `HUB` is named."""

from collections.abc import Callable, Iterable
from itertools import permutations, product

import trio

from tests.e2e.torture.faults.fault import ANY_NODES, ONE_NODE, Fault, Scene, Target
from tests.e2e.torture.links import HUB, Way
from tests.e2e.torture.machine import Machine
from tests.harness.service.table import Effect

LOSS_PERCENT = (5, 40)
DELAY_S = (0.02, 0.4)
SMALL_PACKET_BYTES = 600
FLAPS, FLAP_S = 4, (0.1, 1.0)
RESETS = 4
SHAPE = (Target.ALL,)


def _names(machines: Iterable[Machine]) -> list[str]:
    return [machine.name for machine in machines]


def _between(these: list[Machine], those: list[str]) -> list[Way]:
    return [*product(_names(these), those), *product(those, _names(these))]


def _all_but(scene: Scene, are_linked: Callable[[int, int], bool]) -> list[Way]:
    """Return the links between the victims, except between those whose numbers are linked."""
    pairs = permutations(enumerate(_names(scene.victims)), 2)
    return [(source, target) for (one, source), (other, target) in pairs if not are_linked(one, other)]


def _cut(
    ways: Callable[[Scene], Iterable[Way]],
    targets: tuple[Target, ...],
    tolerated=ANY_NODES,
    effect=Effect.OUT,
) -> Fault:
    async def act(scene: Scene):
        async with scene.cluster.links.dropping(ways(scene)):
            yield

    act.__name__ = ways.__name__
    return Fault(act, targets, tolerated, effect=effect)


def unplugged(scene: Scene):
    return _between(scene.victims, [*_names(scene.cluster.nodes), HUB])


def partition(scene: Scene):
    return _between(scene.victims, _names(scene.others))


def mute(scene: Scene):
    return product(_names(scene.victims), _names(scene.others))


def deaf(scene: Scene):
    return product(_names(scene.others), _names(scene.victims))


def one_link_cut(scene: Scene):
    other = scene.random.choice(scene.others)
    if scene.cluster.leader in scene.victims:
        scene.also_struck.append(other)
    return _between(scene.victims, [other.name])


def clients_cut(scene: Scene):
    return _between(scene.victims, [HUB])


def answers_lost(scene: Scene):
    return product(_names(scene.victims), [HUB])


def bridge(scene: Scene):
    middle = len(scene.victims) // 2
    return _all_but(scene, lambda one, other: (one - middle) * (other - middle) >= 0)


def chain(scene: Scene):
    return _all_but(scene, lambda one, other: abs(one - other) == 1)


def ring(scene: Scene):
    """A ring of three would lack no link, so they form a chain."""
    return _all_but(scene, lambda one, other: abs(one - other) in (1, len(scene.victims) - 1)) or chain(scene)


def star(scene: Scene):
    return _all_but(scene, lambda one, other: 0 in (one, other))


async def flapping(scene: Scene):
    for _ in range(FLAPS):
        async with scene.cluster.links.dropping(partition(scene)):
            await trio.sleep(scene.random.uniform(*FLAP_S))
        await trio.sleep(scene.random.uniform(*FLAP_S))
    yield


async def loss(scene: Scene):
    by_chance = f"numgen random mod 100 < {scene.random.randint(*LOSS_PERCENT)}"
    async with scene.cluster.links.dropping(unplugged(scene), by_chance):
        yield


async def large_packets_lost(scene: Scene):
    async with scene.cluster.links.dropping(unplugged(scene), f"ip length > {SMALL_PACKET_BYTES}"):
        yield


async def delay(scene: Scene):
    delay_s = scene.random.uniform(*DELAY_S)
    async with scene.cluster.links.delaying(_names(scene.victims), lambda: [delay_s]):
        yield


async def reordering(scene: Scene):
    """Packets overtake each other, and some arrive twice."""

    def delays() -> list[float]:
        return [scene.random.uniform(*DELAY_S) for _ in range(scene.random.randint(1, 2))]

    async with scene.cluster.links.delaying(_names(scene.victims), delays):
        yield


async def narrow_link(scene: Scene):
    (victim,) = scene.victims
    async with scene.cluster.links.narrowing(victim.name):
        yield


async def slow_path(scene: Scene):
    """What the others send to its peer port has 1 Mbit/s, except for small packets, such as heartbeats."""
    (victim,) = scene.victims
    async with scene.cluster.links.throttling(victim.name, SMALL_PACKET_BYTES):
        yield


async def resets(scene: Scene):
    for _ in range(RESETS):
        for name in [HUB] if scene.victims == scene.cluster.proxies else _names(scene.victims):
            await scene.cluster.links.reset_connections(name)
        await trio.sleep(scene.random.uniform(*FLAP_S))
    yield


FAULTS = (
    _cut(unplugged, ANY_NODES, ONE_NODE, Effect.SILENT),
    *(_cut(ways, (*ONE_NODE, Target.MAJORITY)) for ways in (partition, mute, deaf)),
    _cut(one_link_cut, ONE_NODE),
    *(_cut(ways, ANY_NODES, (), Effect.SILENT) for ways in (clients_cut, answers_lost)),
    *(_cut(ways, SHAPE) for ways in (bridge, chain, ring, star)),
    Fault(flapping, ONE_NODE, recurs=True, lags=True),
    Fault(large_packets_lost, ANY_NODES, (), effect=Effect.SILENT),
    *(
        Fault(act, ANY_NODES, (), effect=Effect.SLOW_NETWORK, recurs=True)
        for act in (loss, delay, reordering)
    ),
    Fault(narrow_link, ONE_NODE, (), effect=Effect.SLOW_NETWORK, recurs=True),
    Fault(slow_path, ONE_NODE, effect=Effect.LAG),
    Fault(resets, (*ANY_NODES, Target.PROXIES), recurs=True),
)
