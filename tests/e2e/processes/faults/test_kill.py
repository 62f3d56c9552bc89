"""SIGKILL under load: every acknowledged put is there and was executed once, and every watch has each event
once and in order (hazards 1 to 4, 30, 40, 41, 76, 87).

`make campaign` kills more often.
"""

from itertools import product

import pytest
import trio

from clientctl.client import Client
from raftd.shared.pb.rpc_pb2 import RangeRequest, WatchCreateRequest, WatchRequest
from raftd.shared.transport.client.channel import connect
from tests.support.methods import KV, WATCH
from tests.support.processes.cluster import LocalCluster
from tests.support.processes.load import WRITERS, Load
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.processes

ROUNDS = 8
ACKNOWLEDGED_AFTER_THE_KILL = 30
"""For each writer."""
PREFIX, RANGE_END = b"round-", b"round."

Events = list[tuple[int, bytes]]
"""The revision and the key of each."""


async def watch_as_a_stock_client(address: str, start_revision: int, seen: Events, *, task_status) -> None:
    """It never reconnects, so the proxy must hide every kill. Starts with its first revision."""
    create = WatchCreateRequest(key=PREFIX, range_end=RANGE_END, start_revision=start_revision)
    revision = 0
    async with connect(address) as channel, channel.stream(WATCH) as stream:
        await stream.send(WatchRequest(create_request=create))
        while True:
            for response in await stream.receive_all():
                assert not response.canceled, response
                assert response.header.revision >= revision
                revision = response.header.revision
                if response.created:
                    task_status.started(revision + 1)
                seen += [(event.kv.mod_revision, event.kv.key) for event in response.events]


async def watch_by_the_library(
    endpoints: list[str], start_revision: int, fragment: bool, seen: Events
) -> None:
    """It resumes at another endpoint when its own dies."""
    async with (
        Client(endpoints, timeout=BOUND_S) as client,
        client.watch(PREFIX, prefix=True, start_revision=start_revision, fragment=fragment) as watch,
    ):
        async for event in watch:
            seen.append((event.kv.mod_revision, event.kv.key))


async def history(cluster: LocalCluster) -> Events:
    """Return the key of each revision from the store itself, without a watch: each key was put once."""
    request = RangeRequest(
        key=PREFIX, range_end=RANGE_END, sort_target=RangeRequest.MOD, sort_order=RangeRequest.ASCEND
    )
    async with connect(cluster.address("p1")) as channel:
        reply = await channel.unary(KV["Range"], request, timeout=BOUND_S)
    return [(kv.mod_revision, kv.key) for kv in reply.kvs]


async def victims_of(cluster: LocalCluster, number: int) -> list[str]:
    """The leader, then one follower, then the other: the proxy watches at one of these. Then everybody."""
    first, second = await cluster.followers()
    return [[await cluster.leader()], [first], [second], cluster.names][number % 4]


async def check_watches(cluster: LocalCluster, watches: list[Events], rounds: int) -> None:
    truth = await history(cluster)
    assert len(truth) >= rounds * WRITERS * ACKNOWLEDGED_AFTER_THE_KILL
    await until(lambda: all(seen and seen[-1] >= truth[-1] for seen in watches))
    for seen in watches:
        # What the end of the load left in flight may have been written after the last revision.
        assert [event for event in seen if event <= truth[-1]] == truth


async def check_every_node(cluster: LocalCluster, loads: list[Load]) -> None:
    for name in cluster.names:
        for load in loads:
            await load.check(cluster.address(name))


async def test_writes_and_watches_outlast_kills(cluster: LocalCluster, kills: int | None) -> None:
    loads: list[Load] = []
    watches: list[Events] = []

    def new_watch() -> Events:
        watches.append([])
        return watches[-1]

    async with trio.open_nursery() as nursery:
        proxy, nodes = cluster.address("p1"), [cluster.address(name) for name in cluster.names]
        for _ in range(3):
            first_revision = await nursery.start(watch_as_a_stock_client, proxy, 0, new_watch())
        for endpoints, fragment in product(([proxy], nodes), (False, True)):
            nursery.start_soon(watch_by_the_library, endpoints, first_revision, fragment, new_watch())
        for number in range(kills or ROUNDS):
            loads.append(load := Load(proxy, f"round-{number}"))
            victims = await victims_of(cluster, number)
            async with load.running():
                await load.until_acknowledged(5 + 17 * number % 60)  # early or late in the load
                await cluster.kill(*victims)
                acknowledged = max(load.per_writer)
                if victims == cluster.names:
                    await cluster.restart(*victims)
                # This one begins in the past, in the midst of it all.
                await nursery.start(watch_as_a_stock_client, proxy, first_revision, new_watch())
                await load.until_acknowledged(acknowledged + ACKNOWLEDGED_AFTER_THE_KILL)
            if victims != cluster.names:
                await cluster.restart(*victims)
            await load.check(proxy)
            assert load.refused == 0, "the proxy carries a write over a change of leader"
        await check_watches(cluster, watches, len(loads))
        nursery.cancel_scope.cancel()
    await check_every_node(cluster, loads)
    await cluster.kill(*cluster.names)
    await cluster.restart(*cluster.names)
    await check_every_node(cluster, loads)
