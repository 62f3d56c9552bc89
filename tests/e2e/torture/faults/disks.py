"""Disks that are slow, hung, full, failing or lying, and machines that lose power."""

import errno
import math

import trio

from raftd.store.files.directory import DATA_FILE, JOURNAL_FILE, LOG_FILE
from tests.e2e.torture.faults.fault import ANY_NODES, ONE_NODE, Fault, Scene
from tests.e2e.torture.faults.processes import die_in_sync, let_die
from tests.e2e.torture.machine import stop
from tests.harness.service.table import Effect

SLOW_SYNC_US = (20_000, 600_000)
VERY_SLOW_SYNC_S = 1.2
LOW_SPACE_BYTES = 1 << 20
FILLING_S = 2.0
LIE_S = (0.5, 7.0)


async def slow_disk(scene: Scene):
    with scene.control("sync_delay_us", scene.random.randint(*SLOW_SYNC_US)):
        yield


async def very_slow_disk(scene: Scene):
    with scene.control("sync_delay_us", int(VERY_SLOW_SYNC_S * 1e6)):
        yield


async def hung_disk(scene: Scene):
    with scene.control("sync_hangs", 1):
        yield


async def nearly_full_disk(scene: Scene):
    with scene.control("free_bytes", LOW_SPACE_BYTES):
        yield


async def exhausted_disk(scene: Scene):
    """Another program fills the disk, until only the journal's own blocks can be written. A member exits when
    they are used up."""
    for victim in scene.victims:
        victim.may_end = True
    with scene.control("free_bytes", LOW_SPACE_BYTES):
        await trio.sleep(FILLING_S)
    with scene.control("free_bytes", 1), scene.control("is_exhausted", 1):
        yield
    await trio.sleep(FILLING_S)  # it may be about to exit
    for victim in scene.victims:
        await scene.cluster.until_serving_or_ended(victim)
        if not victim.runs:
            await victim.until_ended()
            victim.lose_power(scene.random)  # an earlier release fences itself
            victim.start()
        victim.may_end = False


async def full_disk(scene: Scene):
    with scene.control("free_bytes", 1), scene.control("write_errno", errno.ENOSPC):
        await let_die(scene)
    yield
    for victim in scene.victims:
        if victim.packages != scene.cluster.packages:  # an earlier release fences itself
            victim.lose_power(scene.random)
    scene.restart()


async def failing_sync(scene: Scene):
    with scene.control("sync_errno", errno.EIO):
        await let_die(scene)
    yield
    _reboot(scene)


async def power_loss(scene: Scene):
    await die_in_sync(scene)
    yield
    _reboot(scene)


async def power_loss_after_hang(scene: Scene):
    """Whatever is acknowledged without waiting for the disk is lost here."""
    with scene.control("sync_hangs", 1):
        yield
        await stop(scene.victims)
    _reboot(scene)


async def power_loss_in_recovery(scene: Scene):
    await die_in_sync(scene)
    scene.restart()
    await die_in_sync(scene)
    yield
    _reboot(scene)


async def lying_disk(scene: Scene):
    """Syncs do nothing, and then the power fails."""
    with scene.control("sync_lies", 1):
        await trio.sleep(scene.random.uniform(*LIE_S))
        await _stop_to_lose_data(scene)
    yield
    _reboot(scene)


async def old_image(scene: Scene):
    """The machine comes back with an earlier copy of its disk."""
    (victim,) = scene.victims
    await stop([victim])
    image = await trio.to_thread.run_sync(victim.image)
    victim.start()
    await scene.cluster.until_whole()
    yield
    await _stop_to_lose_data(scene)
    await trio.to_thread.run_sync(victim.reboot_with, image)
    victim.start()


async def truncated_file(scene: Scene):
    (victim,) = scene.victims
    await _stop_to_lose_data(scene)
    image = await trio.to_thread.run_sync(victim.image)
    name = scene.random.choice([DATA_FILE, LOG_FILE, JOURNAL_FILE])
    truncated = image[name][: scene.random.randrange(len(image[name]) // 2)]
    await trio.to_thread.run_sync(victim.reboot_with, image | {name: truncated})
    yield
    victim.start()


async def _stop_to_lose_data(scene: Scene) -> None:
    """Kill the victim, and wait until all others have what it has acknowledged. No Raft is safe otherwise:
    the victim and a node that lags could elect a leader without it."""
    (victim,) = scene.victims
    victim.has_lost_data = True
    await stop([victim])
    await scene.cluster.until_served(scene.others)


def _reboot(scene: Scene) -> None:
    for victim in scene.victims:
        victim.lose_power(scene.random)
    scene.restart()


FAULTS = (
    Fault(slow_disk, ANY_NODES, effect=Effect.SLOW_DISK, sync_s=SLOW_SYNC_US[1] / 1e6),
    Fault(very_slow_disk, ANY_NODES, effect=Effect.SLOW_DISK, sync_s=VERY_SLOW_SYNC_S),
    Fault(hung_disk, ANY_NODES, effect=Effect.SLOW_DISK, sync_s=math.inf),
    Fault(power_loss_after_hang, ANY_NODES, effect=Effect.SLOW_DISK, sync_s=math.inf, reboots=True),
    Fault(nearly_full_disk, ANY_NODES, effect=Effect.FULL_DISK),
    Fault(exhausted_disk, ANY_NODES, effect=Effect.FULL_DISK, last_s=90),
    *(Fault(act, ANY_NODES) for act in (full_disk, failing_sync)),
    *(Fault(act, ANY_NODES) for act in (power_loss, power_loss_in_recovery)),
    *(Fault(act, ONE_NODE, alone=True, recurs=True) for act in (lying_disk, old_image, truncated_file)),
)
