"""Processes that are killed, stopped or frozen."""

import signal

import trio

from bench.clusters import process
from tests.e2e.torture.cluster import waiting_for
from tests.e2e.torture.faults.fault import ANY_MACHINES, ANY_NODES, ONE_NODE, Fault, Scene
from tests.e2e.torture.machine import stop
from tests.harness.service.table import Effect

SYNCS_TO_LIVE_MAX = 10
DEATH_WAIT_S = 5.0
STUTTER_S = (0.05, 1.2)
ABSENCE_S = 15.0


async def kill(scene: Scene):
    await stop(scene.victims)
    yield
    scene.restart()


async def terminate(scene: Scene):
    with waiting_for("the end after SIGTERM"):
        await stop(scene.victims, signal.SIGTERM)
    yield
    scene.restart()


async def kill_in_sync(scene: Scene):
    await die_in_sync(scene)
    yield
    scene.restart()


async def kill_in_recovery(scene: Scene):
    await stop(scene.victims)
    scene.restart()
    await die_in_sync(scene)
    yield
    scene.restart()


async def long_absence(scene: Scene):
    """The others trim their logs meanwhile, so that the victim needs a snapshot."""
    await stop(scene.victims)
    await trio.sleep(ABSENCE_S)
    yield
    scene.restart()


async def freeze(scene: Scene):
    _signal(scene, signal.SIGSTOP)
    yield
    _signal(scene, signal.SIGCONT)


async def stutter(scene: Scene):
    async def freeze_and_thaw() -> None:
        while True:
            for number in (signal.SIGSTOP, signal.SIGCONT):
                _signal(scene, number)
                await trio.sleep(scene.random.uniform(*STUTTER_S))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(freeze_and_thaw)
        yield
        nursery.cancel_scope.cancel()
    _signal(scene, signal.SIGCONT)


async def die_in_sync(scene: Scene, syncs_max: int = SYNCS_TO_LIVE_MAX) -> None:
    """Kill all victims when the first is in one of its next syncs, with blocks that are not durable."""
    with scene.control("syncs_to_live", scene.random.randint(1, syncs_max)):
        await let_die(scene)


async def let_die(scene: Scene) -> None:
    """Give the victims time to end by themselves, and kill them once the first has."""

    async def until_ended(child) -> None:
        await process.wait(child)
        nursery.cancel_scope.cancel()

    with trio.move_on_after(DEATH_WAIT_S):
        async with trio.open_nursery() as nursery:
            for victim in scene.victims:
                victim.may_end = True
                nursery.start_soon(until_ended, victim.child)
    await stop(scene.victims)


def _signal(scene: Scene, number: signal.Signals) -> None:
    for victim in scene.victims:
        victim.child.send_signal(number)


FAULTS = (
    Fault(kill, ANY_MACHINES),
    Fault(terminate, ANY_MACHINES),
    Fault(kill_in_sync, ANY_NODES),
    Fault(kill_in_recovery, ANY_NODES),
    Fault(long_absence, ONE_NODE, alone=True),
    Fault(freeze, ANY_MACHINES, effect=Effect.SILENT),
    Fault(stutter, ANY_MACHINES, effect=Effect.SILENT, recurs=True),
)
