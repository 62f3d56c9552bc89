"""`bench growth`: measures how performance changes with the number of keys.

It compares throughput with few and with many keys, the time until a killed node serves again, and operations
on all keys, optionally against etcd.
"""

import shlex
import signal
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Unpack

import click
import trio

from bench import config
from bench.clusters import etcd
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest, address, booted
from bench.clusters.disk_latency import DiskRefused, measure
from bench.clusters.layout import open_layout, plan
from bench.clusters.readiness import until_reads_served
from bench.clusters.records import ClusterRecord
from bench.clusters.scratch import own_directory
from bench.flags import ETCD_COMPARISON_OPTIONS, VALUE_SIZE, duration, first_error
from bench.generator.connections import NoServer
from bench.generator.figures import round_figures
from bench.generator.preload import fill
from bench.generator.processes import LoadFailed, generate
from bench.generator.progress import StepProgress
from bench.generator.recorder import Interval
from bench.generator.workload import Operation, Workload
from bench.model.compare import Cost, Round, Run
from bench.model.growth import GrowthDocument, GrowthFlags, GrowthOptions, GrowthResults, Recovery, Restart
from bench.ranges import measurement as ranges
from bench.results import growth_tables, range_tables
from bench.results.compare_tables import headline
from bench.results.document import heading
from bench.results.growth_tables import FEW, MANY, OPERATIONS
from bench.results.plots_growth import plot_growth
from bench.results.publish import output_options, publish
from bench.signals import stop_at_signal
from bench.tables import Draw
from raftd.shared.ports import PortGuard

RESTART = "restart"
ALL = "all"
SIDE_BY_SIDE = (*OPERATIONS, RESTART)
"""The measurements that alternate between a cluster with few keys and one with many."""


@click.command()
@click.option(
    "--operation",
    "wanted",
    type=click.Choice([ALL, *SIDE_BY_SIDE, *ranges.OPERATIONS]),
    multiple=True,
    default=[ALL],
    show_default=True,
    help="What to measure; can be given several times.",
)
@click.option(
    "--keys",
    type=click.IntRange(1, config.KEY_SPACE_MAX),
    default=1_000_000,
    show_default=True,
    help="Keys of the large cluster.",
)
@click.option(
    "--few-keys",
    type=click.IntRange(1, config.KEY_SPACE_MAX),
    default=10_000,
    show_default=True,
    help="Keys of the small cluster.",
)
@click.option("--clients", type=click.IntRange(1, config.CLIENTS_MAX), default=256, show_default=True)
@click.option("--rounds", type=click.IntRange(1, 1000), default=5, show_default=True)
@click.option(
    "--seconds",
    "--duration",
    type=duration(0.1, 3600),
    default=5.0,
    show_default=True,
    help="Length of a run.",
)
@click.option(
    "--warmup", type=duration(0, 3600), default=1.0, show_default=True, help="Warm-up before each run."
)
@click.option(
    "--restarts",
    type=click.IntRange(0, config.TRIALS_MAX),
    default=9,
    show_default=True,
    help="Nodes to kill and restart in each cluster.",
)
@click.option(
    "--processes",
    type=click.IntRange(1, config.PROCESSES_MAX),
    default=2,
    show_default=True,
    help="Generator processes.",
)
@click.option(
    "--value-size",
    type=VALUE_SIZE,
    help=f"Default: {config.GROWTH_VALUE_BYTES}, or {config.RANGES_VALUE_BYTES} for operations on all keys.",
)
@click.option(
    "--peer",
    type=click.Choice(["etcd"]),
    help="Also run the operations on all keys on a three-node etcd, which this command starts.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=duration(0, 3600, min_open=True),
    default=config.RANGES_TIMEOUT_S,
    show_default=True,
    help="Timeout of one operation on all keys.",
)
@ETCD_COMPARISON_OPTIONS
@output_options
def growth(
    wanted: Sequence[str],
    directory: Path | None,
    json_path: Path | None,
    markdown_path: Path | None,
    plot_path: Path | None,
    value_size: int | None,
    **flags: Unpack[GrowthOptions],
) -> None:
    """Compare a cluster with many keys to one with few.

    It measures throughput, restarts of killed nodes, and operations on all keys, such as lists, pages, a
    watch from a past revision, a bulk load and a deletion.

    For throughput and restarts, both clusters run side by side, with three nodes and a proxy each, and take
    turns. A million keys of 256 bytes need about 2.5 GB of disk, and a minute or more to write.
    """
    if flags["few_keys"] >= flags["keys"]:
        raise click.UsageError(f"--few-keys {flags['few_keys']} is not less than --keys {flags['keys']}")
    if flags["peer_flags"] and not flags["peer"]:
        raise click.UsageError("--peer-flags are for --peer etcd")
    chosen = [name for name in (*SIDE_BY_SIDE, *ranges.OPERATIONS) if name in wanted or ALL in wanted]
    if plot_path is not None and not set(chosen) & set(OPERATIONS):
        raise click.UsageError(f"--plot draws {' and '.join(OPERATIONS)}, which --operation leaves out")
    base = directory or Path(tempfile.gettempdir())
    recorded_size = config.GROWTH_VALUE_BYTES if value_size is None else value_size
    results: GrowthResults | None = None
    failure: str | None = None
    try:
        results = _empty_results({**flags, "value_size": recorded_size, "operation": chosen}, base)
        _measure(base, config.RANGES_VALUE_BYTES if value_size is None else value_size, results)
    except* (ClusterFailed, DiskRefused, LoadFailed, NoServer) as failures:
        failure = first_error(failures)
    if results is None or not (results["runs"] or results["restarts"] or results["ranges"]):
        raise click.ClickException(failure or "interrupted before the first run finished")
    document: GrowthDocument = {**results, **headline(results["runs"], "put", MANY)}
    notes = growth_tables.notes(document) + range_tables.notes(document)
    plot = partial(plot_growth, document, plot_path) if plot_path else None
    publish(document, partial(_tables, document), notes, json_path, markdown_path, plot)
    if failure is not None:
        raise click.ClickException(failure)


def _tables(document: GrowthDocument, draw: Draw) -> list[tuple[str, str]]:
    return growth_tables.tables(document, draw) + range_tables.tables(document, draw)


def _empty_results(flags: GrowthFlags, base: Path) -> GrowthResults:
    """Raises DiskRefused."""
    return {
        **heading("growth", flags, measure(base)),
        "runs": [],
        "restarts": [],
        "database_bytes": {},
        "ranges": [],
        "memory": [],
        "interrupted": True,
    }


def _measure(base: Path, range_value_size: int, document: GrowthResults) -> None:
    """Fill in the document step by step, so that an interrupted run keeps the completed steps. Raises
    ClusterFailed, LoadFailed, NoServer."""
    flags, chosen = document["flags"], document["flags"]["operation"]
    peer = ranges.Peer(etcd.find(), shlex.split(flags["peer_flags"])) if flags["peer"] else None
    if peer is not None:
        document["versions"]["etcd"] = etcd.version(peer.binary)
    if set(chosen) & set(SIDE_BY_SIDE):
        with own_directory(base, "growth") as made:
            guard = PortGuard()
            try:
                planned = {name: _planned(made / name, guard) for name in (FEW, MANY)}
                if trio.run(_run, planned, chosen, flags, document):
                    return
            finally:
                guard.close()
    if set(chosen) & set(ranges.OPERATIONS):
        sizes = [ranges.Size(FEW, flags["few_keys"]), ranges.Size(MANY, flags["keys"])]
        measurement = ranges.Measurement(
            chosen,
            flags["rounds"],
            range_value_size,
            flags["timeout_s"],
            peer,
            document["ranges"],
            document["memory"],
        )
        with own_directory(base, "growth") as made:
            if trio.run(measurement.run, sizes, made):
                return
    document["interrupted"] = False


def _planned(directory: Path, guard: PortGuard) -> ClusterRecord:
    directory.mkdir()
    return plan(directory, open_layout(directory, 3, 1, guard))


async def _run(
    planned: Mapping[str, ClusterRecord],
    chosen: Sequence[str],
    flags: GrowthFlags,
    document: GrowthResults,
) -> bool:
    """Measure throughput and restarts. Return True if a signal interrupted it."""
    stop = trio.Event()
    operations = [name for name in OPERATIONS if name in chosen]
    restarts = flags["restarts"] if RESTART in chosen else 0
    measurement = _Measurement(
        flags, operations, restarts, stop, StepProgress(_length_s(flags, len(operations), restarts))
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_at_signal, stop)
        try:
            async with AsyncExitStack() as stack:
                clusters = {
                    name: await stack.enter_async_context(booted(record)) for name, record in planned.items()
                }
                for name, cluster in clusters.items():
                    await measurement.fill(name, cluster)
                await measurement.rounds(clusters, document["runs"])
                await measurement.restarts(clusters, document["restarts"])
                for name, cluster in clusters.items():
                    sizes = [status.dbSize for status in (await cluster.statuses()).values()]
                    document["database_bytes"][name] = max(sizes, default=None)
        finally:
            measurement.progress.close()
        nursery.cancel_scope.cancel()
    return stop.is_set()


def _length_s(flags: GrowthFlags, operations: int, restarts: int) -> float:
    """Estimate the total duration."""
    fill_s = (flags["keys"] + flags["few_keys"]) / config.GROWTH_FILL_PER_S
    run_s = flags["seconds"] + flags["warmup"] + config.COMPARE_RUN_EXTRA_S
    loads_s = 2 * operations * flags["rounds"] * run_s
    return float(fill_s + loads_s + 2 * restarts * config.GROWTH_RESTART_S)


@dataclass(frozen=True, slots=True)
class _Measurement:
    """The measurements to run on each cluster. `stop` ends them after the current run."""

    flags: GrowthFlags
    operations: Sequence[Operation]
    restart_count: int
    stop: trio.Event
    progress: StepProgress

    def _workload(self, name: str, cluster: ClusterUnderTest, operation: Operation) -> Workload:
        flags = self.flags
        processes = min(flags["processes"], flags["clients"])
        return Workload(
            operation,
            cluster.endpoints,
            clients=flags["clients"],
            connections=processes,
            seconds=flags["seconds"],
            warmup_s=flags["warmup"],
            value_size=flags["value_size"],
            key_space=flags["keys"] if name == MANY else flags["few_keys"],
            timeout_s=config.GROWTH_TIMEOUT_S,
        )

    async def fill(self, name: str, cluster: ClusterUnderTest) -> None:
        """Write all keys, unless `stop` is set first. Raises NoServer."""
        workload = self._workload(name, cluster, "get")
        self.progress.step(
            f"writing {workload.key_space:,} keys", workload.key_space / config.GROWTH_FILL_PER_S
        )
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:

                async def cancel_on_stop() -> None:
                    await self.stop.wait()
                    scope.cancel()

                nursery.start_soon(cancel_on_stop)
                await fill(workload, lambda keys: self.progress.take(Interval(keys, 0, None)))
                nursery.cancel_scope.cancel()

    async def rounds(self, clusters: Mapping[str, ClusterUnderTest], runs: list[Run]) -> None:
        """Run the throughput rounds, and append their results to `runs`. Raises LoadFailed."""
        for round_number, operation, name in self._order():
            if self.stop.is_set():
                return
            workload = self._workload(name, clusters[name], operation)
            self.progress.step(
                f"round {round_number}/{self.flags['rounds']}: {operation}, {workload.key_space:,} keys",
                self.flags["seconds"] + self.flags["warmup"] + config.COMPARE_RUN_EXTRA_S,
            )
            result = await generate(
                workload, workload.connections, sample=lambda: None, on_interval=self.progress.take
            )
            which = Round(round=round_number, task=operation, way=name, keys=workload.key_space)
            runs.append({**which, **round_figures(result), **Cost()})

    def _order(self) -> Iterator[tuple[int, Operation, str]]:
        for round_number in range(1, self.flags["rounds"] + 1):
            for operation in self.operations:
                # Alternate which cluster goes first.
                for name in (FEW, MANY) if round_number % 2 else (MANY, FEW):
                    yield round_number, operation, name

    async def restarts(self, clusters: Mapping[str, ClusterUnderTest], done: list[Restart]) -> None:
        """Restart the nodes in rotation, leaders and followers alike. Raises ClusterFailed."""
        for index in range(self.restart_count):
            for name, cluster in clusters.items():
                if self.stop.is_set():
                    return
                node = cluster.record.nodes[index % len(cluster.record.nodes)].name
                self.progress.step(
                    f"restart {index + 1}/{self.restart_count}: {node}, {name} keys",
                    config.GROWTH_RESTART_S,
                )
                done.append({"way": name, **await restart(cluster, node)})


async def restart(cluster: ClusterUnderTest, name: str) -> Recovery:
    """Kill a node, restart it immediately, and wait until it answers a linearizable read, which shows that it
    has recovered, found the leader and caught up. Times are in ms. Raises ClusterFailed."""
    leader = await cluster.until_steady(config.FAILOVER_STEADY_S, config.FAILOVER_ENTRIES_BEHIND)
    killed_at = trio.current_time()
    cluster.signal(name, signal.SIGKILL)
    await cluster.until_gone(name)
    cluster.restart(name)
    with trio.move_on_after(config.CLUSTER_START_S):
        listening_at = await until_reads_served(address(cluster.record.node(name)), cluster.dial)
        serving_at = trio.current_time()
        return {
            "node": name,
            "led": name == leader,
            "listening_ms": round((listening_at - killed_at) * 1000, 3),
            "serving_ms": round((serving_at - killed_at) * 1000, 3),
        }
    raise ClusterFailed(f"{name} does not serve {config.CLUSTER_START_S:g} s after it was killed")
