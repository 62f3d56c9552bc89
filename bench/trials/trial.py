"""One trial of the failover benchmark: write, fail the leader, observe, heal, and check every write."""

import random
import secrets
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import trio

from bench import config
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest, address
from bench.generator.connections import open_connections
from bench.generator.operations import Writer
from bench.generator.workload import Protocol, Workload
from bench.model.failover import TrialFigures
from bench.trials.faults import Fault
from bench.trials.probe import Probe, RoundRobin, Write
from bench.trials.timeline import (
    Change,
    LogFollower,
    change_after,
    first_success_after,
    longest_gap,
)
from bench.trials.version_check import Findings, check, read_histories
from clientctl.client import Client
from clientctl.connection.link import KV, LEADER_TABLE, Dial, Link
from clientctl.errors import KeyValueError
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import RangeRequest, StatusResponse
from raftd.shared.pb.table_pb2 import WatchTableRequest
from raftd.shared.transport.stream import StreamEnded

CRASH_SPREAD_S = 0.1
"""The fault is injected at a random offset within this time, so that it does not always hit the same
heartbeat phase."""


@dataclass(slots=True)
class Trial:
    """The results of one trial. Times are milliseconds since the fault, or None for a step that was not
    observed."""

    number: int
    leader: str
    detected: float | None = None
    elected: float | None = None
    first_commit: float | None = None
    table_updated: float | None = None
    first_success: float | None = None
    unavailable: float | None = None
    longest_wait: float | None = None
    table_lag: float | None = None
    errors: dict[str, int] = field(default_factory=dict)
    writes: int = 0
    unsent: int = 0
    findings: Findings = field(default_factory=Findings)
    response_ns: list[int] = field(default_factory=list)
    acknowledged_at: list[float] = field(default_factory=list)

    def to_json(self) -> TrialFigures:
        return {
            "number": self.number,
            "leader": self.leader,
            "detected_ms": self.detected,
            "elected_ms": self.elected,
            "first_commit_ms": self.first_commit,
            "table_updated_ms": self.table_updated,
            "first_success_ms": self.first_success,
            "unavailable_ms": self.unavailable,
            "longest_wait_ms": self.longest_wait,
            "table_lag_ms": self.table_lag,
            "errors": self.errors,
            "writes": self.writes,
            "unsent": self.unsent,
            "problems": self.findings.problems,
            "acknowledged_at_ms": self.acknowledged_at,
        }


@dataclass(slots=True)
class FailoverRun:
    """The state shared by a series of trials. `with_logs` is True for raftd nodes, whose logs and leader
    tables can be read. `source` supplies the random offsets, and `keys` is the prefix of all keys."""

    cluster: ClusterUnderTest
    fault: Fault
    connection: Writer
    rate: float
    with_logs: bool
    source: random.Random
    keys: bytes

    async def until_ready(self) -> tuple[str, dict[str, StatusResponse]]:
        """Return the leader and every node's status, once none lags. Raises ClusterFailed."""
        return await self.cluster.steady_state(config.FAILOVER_STEADY_S, config.FAILOVER_ENTRIES_BEHIND)

    async def trial(self, number: int) -> Trial:
        """Run one trial. Raises ClusterFailed if the cluster does not recover."""
        leader, statuses = await self.until_ready()
        old_term = statuses[leader].raftTerm
        logs = self._follow_logs()
        probe = Probe(self.connection, self.rate, b"%b/%d/" % (self.keys, number))
        trial = Trial(number, leader)
        async with AsyncExitStack() as cleanup, trio.open_nursery() as nursery:
            nursery.start_soon(probe.run)
            async with self._first_commit_watch(old_term) as watch:
                await trio.sleep(config.FAILOVER_LEAD_S + self.source.random() * CRASH_SPREAD_S)
                fault_at = time.time()
                self.fault.inject(self.cluster, leader)
                # Heal only after the last write has ended. A frozen leader that woke up earlier would answer
                # pending calls, which a vanished machine never does.
                cleanup.push_async_callback(self._heal, leader)
                await self._wait_until_recovered(trial, probe, logs, fault_at, old_term)
                change = _read_change(logs, fault_at, leader, old_term)
                probe.stop()
        first_proxy = self.cluster.record.proxies[0].name if self.cluster.record.proxies else ""
        _fill_in_figures(trial, probe, fault_at, change, watch.at, first_proxy)
        trial.findings = await self._verify(probe)
        return trial

    async def _heal(self, leader: str) -> None:
        """Undo the fault, even on cancellation."""
        with trio.move_on_after(config.CLUSTER_STOP_S, shield=True):
            await self.fault.heal(self.cluster, leader)

    async def _wait_until_recovered(
        self, trial: Trial, probe: Probe, logs: list[LogFollower], fault_at: float, old_term: int
    ) -> None:
        with trio.move_on_after(config.FAILOVER_TRIAL_S):
            if self.with_logs:
                await _wait_for_new_leader(logs, fault_at, trial.leader, old_term)
            await probe.until_served_since(fault_at)
            # Let slower proxies learn the new leader, and let writes settle.
            await trio.sleep(config.FAILOVER_TRAIL_S)
            return
        raise ClusterFailed(
            f"trial {trial.number}: no new leader is serving {config.FAILOVER_TRIAL_S:g} s after the fault"
        )

    def _follow_logs(self) -> list[LogFollower]:
        if not self.with_logs:
            return []
        return [LogFollower(entry.name, Path(entry.log)) for entry in self.cluster.record.processes]

    async def _verify(self, probe: Probe) -> Findings:
        keys = {write.key for write in probe.writes}
        failure: str | None = None
        try:
            async with Client(self.cluster.endpoints, tls=self.cluster.record.tls) as client:
                histories = await read_histories(client, keys)
        except* KeyValueError as group:
            failure = str(group.exceptions[0])
        if failure is not None:
            raise ClusterFailed(f"the keys could not be read back: {failure}")
        return check(probe.writes, histories)

    @asynccontextmanager
    async def _first_commit_watch(self, old_term: int) -> AsyncIterator[_FirstCommit]:
        watch = _FirstCommit(old_term)
        async with trio.open_nursery() as nursery:
            if self.with_logs:
                for node in self.cluster.record.nodes:
                    nursery.start_soon(watch.follow, address(node), self.cluster.dial)
            yield watch
            nursery.cancel_scope.cancel()


class _FirstCommit:
    """Finds the time of the new leader's first commit. It sends a linearizable read as soon as a node claims
    leadership, and no leader answers one before committing an entry of its own term (thesis §6.4)."""

    def __init__(self, old_term: int) -> None:
        self._old_term = old_term
        self.at: float | None = None

    async def follow(self, node: str, dial: Dial) -> None:
        try:
            async with dial(node) as channel:
                async with channel.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as updates:
                    while self.at is None:
                        for update in await updates.receive_all():
                            if update.term > self._old_term and update.leader == update.member_id:
                                await self._read(channel)
        except Status, StreamEnded:
            return  # this is the failed node; the others are still watched

    async def _read(self, channel: Link) -> None:
        try:
            await channel.unary(KV["Range"], RangeRequest(key=b"health"), timeout=config.STATUS_TIMEOUT_S)
        except Status:
            return  # no longer the leader; wait for the next update
        if self.at is None:
            self.at = time.time()


async def _wait_for_new_leader(logs: list[LogFollower], fault_at: float, leader: str, old_term: int) -> None:
    while True:
        if _read_change(logs, fault_at, leader, old_term) is not None:
            return
        await trio.sleep(config.FAILOVER_POLL_S)


def _read_change(logs: list[LogFollower], fault_at: float, leader: str, old_term: int) -> Change | None:
    for log in logs:
        log.read()
    return change_after((event for log in logs for event in log.events), fault_at, leader, old_term)


def _fill_in_figures(
    trial: Trial,
    probe: Probe,
    fault_at: float,
    change: Change | None,
    first_commit: float | None,
    proxy: str,
) -> None:
    """Fill in the trial's figures. `proxy` is the proxy that the writes went through."""

    def ms_since_fault(moment: float | None) -> float | None:
        return None if moment is None else round((moment - fault_at) * 1000, 3)

    writes: list[Write] = probe.writes
    gap = longest_gap(writes, fault_at)
    if gap is not None:
        trial.unavailable = round((gap[1] - gap[0]) * 1000, 3)
        trial.first_success = ms_since_fault(gap[1])
    if change is not None:
        trial.detected, trial.elected = ms_since_fault(change.detected), ms_since_fault(change.elected)
        trial.first_success = ms_since_fault(first_success_after(writes, change.elected))
        trial.table_updated = ms_since_fault(change.tables.get(proxy))
        trial.table_lag = None if change.table_lag_s is None else round(change.table_lag_s * 1000, 3)
    trial.first_commit = ms_since_fault(first_commit)
    measure_writes(trial, probe, fault_at)


def measure_writes(trial: Trial, probe: Probe, fault_at: float) -> None:
    """Fill in the figures that need only the writes."""
    writes = probe.writes
    trial.errors = dict(probe.errors_since(fault_at).most_common())
    trial.writes, trial.unsent = len(writes), len(probe.unsent)
    acknowledged = [write for write in writes if write.acknowledged]
    trial.response_ns = probe.latencies_ns()
    waits = [write.ended - write.sent for write in writes if write.ended >= fault_at]
    trial.longest_wait = round(max(waits) * 1000, 3) if waits else None
    trial.acknowledged_at = sorted(round((write.ended - fault_at) * 1000, 1) for write in acknowledged)


@asynccontextmanager
async def failover_run(
    cluster: ClusterUnderTest,
    fault: Fault,
    *,
    protocol: Protocol,
    with_logs: bool,
    rate: float = config.FAILOVER_RATE,
    timeout_s: float = config.OPERATION_TIMEOUT_S,
    seed: int = 1,
    at_nodes: bool = False,
) -> AsyncIterator[FailoverRun]:
    """Set up a series of trials on `cluster`. They write through its first proxy, or with `at_nodes` to all
    its nodes in turn."""
    workload = Workload(
        "put",
        cluster.endpoints,
        protocol=protocol,
        total=1,
        timeout_s=timeout_s,
        rate=rate,
        seed=seed,
        tls=cluster.record.tls,
    )
    keys = b"bench/failover/%b" % secrets.token_hex(4).encode()
    routes = [(node,) for node in cluster.node_endpoints] if at_nodes else [cluster.endpoints]
    async with round_robin(workload, routes) as connection:
        yield FailoverRun(cluster, fault, connection, rate, with_logs, random.Random(seed), keys)


@asynccontextmanager
async def round_robin(workload: Workload, routes: Iterable[tuple[str, ...]]) -> AsyncIterator[RoundRobin]:
    """Open a connection to each group of endpoints, and use them in turn."""
    async with AsyncExitStack() as stack:
        connections: list[Writer] = []
        for endpoints in routes:
            connections += await stack.enter_async_context(
                open_connections(replace(workload, endpoints=endpoints))
            )
        yield RoundRobin(connections)
