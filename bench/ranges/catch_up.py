"""Measures how a node that missed the bulk load catches up, while another client writes."""

import signal
from dataclasses import dataclass

import trio

from bench import config
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest, address
from bench.clusters.readiness import until_reads_served
from bench.statistics import percentile
from clientctl.connection.link import KV
from raftd.shared.pb.rpc_pb2 import PutRequest
from raftd.shared.transport.client.channel import Channel

_OTHER_KEY = b"bench/other"


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """The time until the node answered a linearizable read, and the p99 latency of another client's puts
    before and during the catch-up."""

    seconds: float
    put_before_s: float
    put_meanwhile_s: float


async def leave_one_behind(cluster: ClusterUnderTest) -> str:
    """Kill a follower, and return its name. Raises ClusterFailed."""
    leader = await cluster.until_steady(config.FAILOVER_STEADY_S, config.FAILOVER_ENTRIES_BEHIND)
    name = next(node.name for node in cluster.record.nodes if node.name != leader)
    cluster.signal(name, signal.SIGKILL)
    await cluster.until_gone(name)
    return name


async def catch_up(cluster: ClusterUnderTest, name: str, other: Channel, timeout_s: float) -> CaughtUp:
    """Restart the node and measure its catch-up. Raises ClusterFailed if it takes longer than `timeout_s`."""
    before = _Puts(other)
    for _ in range(config.RANGES_PUTS_BEFORE):
        await before.put()
    meanwhile = _Puts(other)
    begin = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(meanwhile.run)
        cluster.restart(name)
        with trio.move_on_after(timeout_s) as waiting:
            await until_reads_served(address(cluster.record.node(name)), cluster.dial)
        nursery.cancel_scope.cancel()
    if waiting.cancelled_caught:
        raise ClusterFailed(f"{name} has not caught up after {timeout_s:g} s")
    return CaughtUp(trio.current_time() - begin, before.p99_s(), meanwhile.p99_s())


class _Puts:
    """A client that puts one key in a loop, and records the latencies."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._took_s: list[float] = []

    async def run(self) -> None:
        while True:
            await self.put()

    async def put(self) -> None:
        begin = trio.current_time()
        await self._channel.unary(KV["Put"], PutRequest(key=_OTHER_KEY), timeout=config.GROWTH_TIMEOUT_S)
        self._took_s.append(trio.current_time() - begin)

    def p99_s(self) -> float:
        return percentile(sorted(self._took_s), 0.99)
