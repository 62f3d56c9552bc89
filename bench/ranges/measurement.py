"""Measures operations on all keys, with few and with many keys, on raftd and optionally on etcd.

Each size gets its own clusters, in which the keys are loaded, read, and finally deleted.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from bench import config
from bench.clusters import etcd
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest, address, booted
from bench.clusters.layout import open_layout, plan
from bench.clusters.records import ClusterRecord
from bench.clusters.usage import memory
from bench.generator.progress import StepProgress
from bench.generator.recorder import Interval
from bench.model.growth import NodeMemory, RangeRun, Subject
from bench.ranges.catch_up import catch_up, leave_one_behind
from bench.ranges.database import Database, WrongAnswer, refusal
from bench.ranges.deletion import delete_all
from bench.ranges.historical_watch import watch_past
from bench.ranges.loading import load
from bench.ranges.reads import READS, Read
from bench.signals import cancel_at_signal
from raftd.shared.errors import Status
from raftd.shared.ports import PortGuard
from raftd.shared.transport.client.channel import Channel, connect

OURS, PEER = "raftd", "etcd"

_REPEATED: Final[Mapping[str, tuple[str, Read]]] = {
    **READS,
    "watch-past": ("watch from the first revision on", watch_past),
}
LOAD, DELETE = "load", "delete"
PUT_MEANWHILE, GET_MEANWHILE = "put-meanwhile", "get-meanwhile"
CATCH_UP, PUT_BEFORE, PUT_BESIDE = "catch-up", "put-before-catch-up", "put-during-catch-up"
TITLES: Final[Mapping[str, str]] = {
    LOAD: f"load by transactions of {config.RANGES_LOAD_PUTS} puts",
    CATCH_UP: "a node that was down meanwhile serves again",
    PUT_BEFORE: "p99 of another client's puts, before that",
    PUT_BESIDE: "p99 of its puts during that",
    **{name: title for name, (title, _) in _REPEATED.items()},
    DELETE: "delete the prefix",
    PUT_MEANWHILE: "longest put of another client",
    GET_MEANWHILE: "longest linearizable get of another client",
}
OPERATIONS: Final = (LOAD, CATCH_UP, *_REPEATED, DELETE)
"""The selectable operations. The keys are loaded in any case."""


@dataclass(frozen=True, slots=True)
class Size:
    """A key count and its label, `few` or `many`."""

    name: str
    keys: int


@dataclass(slots=True)
class _Server:
    """A running cluster, and two connections to it."""

    name: str
    cluster: ClusterUnderTest
    database: Database
    other: Channel
    term: int = 0

    async def elections(self) -> int:
        """Return how many Raft terms, and so elections, have started since the last call."""
        before = self.term
        self.term = max([before, *(its.raftTerm for its in (await self.cluster.statuses()).values())])
        return self.term - before


@dataclass(frozen=True, slots=True)
class Peer:
    """An etcd to compare with: its binary and extra flags."""

    binary: str
    flags: Sequence[str]


@dataclass(frozen=True, slots=True)
class Measurement:
    """Measures the `chosen` operations, repeating the read-only ones for `rounds` rounds. Results are
    appended to `runs`, and each node's memory use to `memory`."""

    chosen: Sequence[str]
    rounds: int
    value_size: int
    timeout_s: float
    peer: Peer | None
    runs: list[RangeRun]
    memory: list[NodeMemory]

    async def run(self, sizes: Sequence[Size], directory: Path) -> bool:
        """Measure with each size. A signal cancels the current operation, which could take minutes; return
        True in that case. Raises ClusterFailed."""
        progress = StepProgress(sum(self._length_s(size) for size in sizes))
        async with trio.open_nursery() as nursery:
            with trio.CancelScope() as work:
                nursery.start_soon(cancel_at_signal, work)
                try:
                    for size in sizes:
                        await self._run(size, directory / size.name, progress)
                finally:
                    progress.close()
            nursery.cancel_scope.cancel()
        return work.cancel_called

    def _length_s(self, size: Size) -> float:
        """Estimate the duration for one size."""
        reads = self.rounds * sum(name in _REPEATED for name in self.chosen)
        each_s = size.keys / config.RANGES_KEYS_PER_S + reads * size.keys / config.RANGES_READ_KEYS_PER_S
        return each_s * (1 if self.peer is None else 2)

    async def _run(self, size: Size, directory: Path, progress: StepProgress) -> None:
        guard = PortGuard()
        try:
            async with AsyncExitStack() as stack:
                servers = [
                    await stack.enter_async_context(self._running(name, planned, size))
                    for name, planned in self._planned(directory, guard).items()
                ]
                behind = {
                    server.name: await leave_one_behind(server.cluster)
                    for server in servers
                    if CATCH_UP in self.chosen
                }
                loaded = [server for server in servers if await self._load(server, size, progress)]
                for server in loaded:
                    if behind:
                        await self._catch_up(server, behind[server.name], size, progress)
                    self._record_memory(server, size)
                for operation in _REPEATED:
                    if operation in self.chosen:
                        await self._read(operation, loaded, size, progress)
                if DELETE in self.chosen:
                    for server in loaded:
                        await self._delete(server, size, progress)
        finally:
            guard.close()

    def _planned(self, directory: Path, guard: PortGuard) -> dict[str, ClusterRecord]:
        (directory / OURS).mkdir(parents=True)
        quota = f"--quota-backend-bytes={config.RANGES_QUOTA}"
        planned = {OURS: plan(directory / OURS, open_layout(directory / OURS, 3, 1, guard), [quota])}
        if self.peer is not None:
            (directory / PEER).mkdir()
            planned[PEER] = etcd.plan(self.peer.binary, directory / PEER, [quota, *self.peer.flags], guard)
        return planned

    @asynccontextmanager
    async def _running(self, name: str, planned: ClusterRecord, size: Size) -> AsyncIterator[_Server]:
        async with booted(planned) as cluster:
            endpoint = cluster.endpoints[0]
            if name == PEER:
                # Give etcd its best case by connecting to the leader, since a follower would add a hop.
                leader = await cluster.until_steady(config.FAILOVER_STEADY_S, config.FAILOVER_ENTRIES_BEHIND)
                endpoint = address(cluster.record.node(leader))
            async with connect(endpoint, isolated=True) as channel, connect(endpoint, isolated=True) as other:
                database = Database(channel, size.keys, self.value_size, self.timeout_s)
                server = _Server(name, cluster, database, other)
                await server.elections()
                yield server

    async def _load(self, server: _Server, size: Size, progress: StepProgress) -> bool:
        """Load the keys. Return True if the server accepted all of them."""
        progress.step(
            f"{TITLES[LOAD]}: {server.name}, {size.keys:,} keys", size.keys / config.RANGES_KEYS_PER_S
        )
        try:
            seconds = await load(
                server.database, self.value_size, lambda keys: progress.take(Interval(keys, 0, None))
            )
        except Status as status:
            await self._record(server, size, LOAD, 1, None, refusal(status))
            return False
        await self._record(server, size, LOAD, 1, seconds)
        return True

    def _record_memory(self, server: _Server, size: Size) -> None:
        for node in server.cluster.record.nodes:
            self.memory.append({**_subject(server, size), "node": node.name, **memory(node.pid)})

    async def _catch_up(self, server: _Server, node: str, size: Size, progress: StepProgress) -> None:
        """Measure a node's catch-up. Raises ClusterFailed."""
        progress.step(f"{TITLES[CATCH_UP]}: {server.name}, {size.keys:,} keys", config.GROWTH_RESTART_S)
        done = await catch_up(server.cluster, node, server.other, self.timeout_s)
        await self._record(server, size, CATCH_UP, 1, done.seconds)
        await self._record(server, size, PUT_BEFORE, 1, done.put_before_s)
        await self._record(server, size, PUT_BESIDE, 1, done.put_meanwhile_s)

    async def _read(
        self, operation: str, servers: Sequence[_Server], size: Size, progress: StepProgress
    ) -> None:
        """Run a read on each server in turn. A server that rejects it is skipped in later rounds. Raises
        ClusterFailed."""
        title, read = _REPEATED[operation]
        each_s = size.keys / config.RANGES_READ_KEYS_PER_S
        progress.step(f"{title}: {size.keys:,} keys", self.rounds * len(servers) * each_s)
        refused: set[str] = set()
        for round_number in range(1, self.rounds + 1):
            # Alternate which server goes first.
            for server in servers if round_number % 2 else reversed(servers):
                if server.name in refused:
                    continue
                try:
                    seconds = await read(server.database)
                except Status as status:
                    refused.add(server.name)
                    await self._record(server, size, operation, round_number, None, refusal(status))
                except WrongAnswer as wrong:
                    raise ClusterFailed(f"{title}: wrong answer of {server.name}: {wrong}") from None
                else:
                    await self._record(server, size, operation, round_number, seconds)

    async def _delete(self, server: _Server, size: Size, progress: StepProgress) -> None:
        progress.step(
            f"{TITLES[DELETE]}: {server.name}, {size.keys:,} keys", size.keys / config.RANGES_READ_KEYS_PER_S
        )
        done = await delete_all(server.database, server.other)
        await self._record(server, size, DELETE, 1, done.seconds, done.error)
        await self._record(server, size, PUT_MEANWHILE, 1, done.longest_put_s)
        await self._record(server, size, GET_MEANWHILE, 1, done.longest_get_s)

    async def _record(
        self,
        server: _Server,
        size: Size,
        operation: str,
        round_number: int,
        seconds: float | None,
        error: str | None = None,
    ) -> None:
        self.runs.append(
            {
                "operation": operation,
                **_subject(server, size),
                "value_size": self.value_size,
                "round": round_number,
                "elections": await server.elections(),
                "ms": None if seconds is None else round(seconds * 1000, 3),
                "error": error,
            }
        )


def _subject(server: _Server, size: Size) -> Subject:
    return {"server": server.name, "way": size.name, "keys": size.keys}
