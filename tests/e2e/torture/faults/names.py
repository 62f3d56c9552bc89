"""Name servers that are slow or absent. Open connections need none, so each fault also stalls the disks for a
moment, which gives the members a reason to look for trouble."""

import trio

from tests.e2e.torture.faults.fault import ANY_NODES, Fault, Scene
from tests.harness.service.table import Effect

LOOKUP_US = 2_000_000
STALL_S = 0.9


async def slow_name_server(scene: Scene):
    with scene.control("lookup_delay_us", LOOKUP_US):
        await _stall(scene)
        yield


async def absent_name_server(scene: Scene):
    with scene.control("lookup_fails", 1):
        await _stall(scene)
        yield


async def _stall(scene: Scene) -> None:
    with scene.control("sync_hangs", 1):
        await trio.sleep(STALL_S)


FAULTS = tuple(
    Fault(act, ANY_NODES, effect=Effect.SLOW_DISK, sync_s=STALL_S)
    for act in (slow_name_server, absent_name_server)
)
