"""Ordinary life that looks like a fault. Only the table of service uses these, and no call may fail."""

import signal

import trio

from clientctl.requests import put_request
from tests.e2e.torture.faults.fault import ONE_NODE, Fault, Scene, Target
from tests.e2e.torture.faults.network import SMALL_PACKET_BYTES
from tests.harness.service.clients import LARGE_PREFIX, SET_UP_S
from tests.harness.service.table import Effect

PREFIX = LARGE_PREFIX + "import/"
THIN = "10mbit"
DISTANT_S = 0.07
BURST_BYTES = (100_000,) * 20 + (1_000_000,) * 2
LONG_SYNC_S = 2.0
DELETED_KEYS, KEYS_PER_TXN = 20_000, 100
TIME_SLICE_S = 0.02


async def _burst(scene: Scene) -> None:
    async with scene.cluster.client_of([scene.cluster.leader]) as client:
        for size_bytes in BURST_BYTES:
            await client.put(PREFIX, bytes(size_bytes), timeout=SET_UP_S)


async def burst_on_thin_link(scene: Scene):
    async with scene.cluster.links.throttling(scene.victims[0].name, SMALL_PACKET_BYTES, THIN):
        await _burst(scene)
        yield


async def burst_on_distant_link(scene: Scene):
    async with scene.cluster.links.delaying([scene.victims[0].name], lambda: [DISTANT_S]):
        await _burst(scene)
        yield


async def slow_uplink(scene: Scene):
    async with scene.cluster.links.throttling_clients(scene.victims[0].name, THIN):
        yield


async def one_long_sync(scene: Scene):
    with scene.control("sync_hangs", 1):
        await trio.sleep(LONG_SYNC_S)
    yield


async def large_deletion(scene: Scene):
    async with scene.cluster.client_of(scene.cluster.nodes) as client:
        for first in range(0, DELETED_KEYS, KEYS_PER_TXN):
            puts = [put_request(f"{PREFIX}{first + number}", bytes(100)) for number in range(KEYS_PER_TXN)]
            await client.txn([], puts, timeout=SET_UP_S)
        await client.delete(PREFIX, prefix=True, prev_kv=True, timeout=SET_UP_S)
    yield


async def quarter_speed(scene: Scene):
    child = scene.victims[0].child

    async def throttle() -> None:
        while True:
            for number, slices in (signal.SIGSTOP, 3), (signal.SIGCONT, 1):
                child.send_signal(number)
                await trio.sleep(slices * TIME_SLICE_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(throttle)
        yield
        nursery.cancel_scope.cancel()
    child.send_signal(signal.SIGCONT)


FAULTS = (
    # The burst alone fills that link for 3.2 s, and 1,200 puts a second of the load keep it full.
    Fault(burst_on_thin_link, (Target.FOLLOWER,), effect=Effect.MILD, lags=True),
    *(Fault(act, (Target.FOLLOWER,), effect=Effect.MILD) for act in (burst_on_distant_link, quarter_speed)),
    *(Fault(act, ONE_NODE, effect=Effect.MILD) for act in (slow_uplink, one_long_sync)),
    Fault(large_deletion, (Target.ALL,), effect=Effect.MILD),
)
