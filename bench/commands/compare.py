"""`bench compare`: runs the same workloads against raftd and etcd, on one machine, in one run."""

import shlex
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Literal, Unpack

import click
import trio

from bench import config
from bench.clusters import etcd
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.disk_latency import DiskRefused, measure
from bench.clusters.local import local_cluster, local_etcd
from bench.clusters.scratch import own_directory
from bench.clusters.users import FAST_LOGIN, enable_users, login_flags
from bench.clusters.write_limits import WriteLimits
from bench.comparison import (
    ACCESS_PATHS,
    PRODUCTION,
    RANDOM_KEYS,
    AccessPath,
    Comparison,
    System,
    access_paths,
    chosen_tasks,
    order,
    tasks,
)
from bench.flags import (
    ETCD_COMPARISON_OPTIONS,
    ROUND_TRIP_OPTION,
    duration,
    first_error,
)
from bench.generator.endpoint_check import NoServer
from bench.generator.peer_load import PeerLoad
from bench.generator.processes import LoadFailed
from bench.generator.progress import StepProgress
from bench.model.compare import (
    CompareDocument,
    CompareFlags,
    CompareResults,
    Delays,
    Length,
    PathFailovers,
    Selection,
)
from bench.results.caveats import errors_of, failure_of
from bench.results.compare_tables import headline, notes, tables
from bench.results.document import heading
from bench.results.plots_compare import plot_compare
from bench.results.publish import output_options, publish
from bench.signals import stop_at_signal
from bench.trials.faults import SIGNAL_FAULTS, Fault, display_name
from bench.trials.outages import failover_figures
from bench.trials.series import run_trials
from bench.trials.trial import FailoverRun, Trial, failover_run

QUICK: Length = {"rounds": 3, "seconds": 1.0, "warmup": 0.3, "trials": 3}
FULL: Length = {"rounds": 11, "seconds": 1.0, "warmup": 0.3, "trials": 30}

HEADLINE = ("put, 256 clients", "proxy")
"""The task and access path that provide the comparison's headline figures."""
PRODUCTION_HEADLINE = ("put, 200 per second", "stock")

FAILOVER_PATHS = ("proxy", "stock", "stock-nodes", "etcd")


def _help_with_defaults(text: str, flag: Literal["rounds", "seconds", "warmup", "trials"]) -> str:
    quick = f", or {QUICK[flag]:g} with --quick" if QUICK[flag] != FULL[flag] else ""
    return f"{text}. Default: {FULL[flag]:g}{quick}."


@click.command()
@click.option("--peer", type=click.Choice(["etcd"]), default="etcd", show_default=True)
@click.option(
    "--third",
    metavar="PROGRAM",
    help="Also benchmark a third cluster, which is started and called in the same way as etcd. It can be "
    "etcd itself, as a control, or (without --production) another build of raftd.",
)
@click.option(
    "--quick",
    is_flag=True,
    help="A short run without the steady-state rows, which takes about ten minutes instead of an hour.",
)
@click.option(
    "--production",
    is_flag=True,
    help="Use mutual TLS and users, with rows for steady rates, a busy machine and large values. "
    "Needs etcdload.",
)
@click.option(
    "--sync-delay",
    "sync_delay_ms",
    type=click.IntRange(0, 1000),
    metavar="MS",
    help="With --production: delay each sync of both systems by this much, as a network volume would. "
    "Needs Linux 5.19 or later.",
)
@click.option(
    "--random-keys",
    type=click.IntRange(1, 10_000_000),
    metavar="COUNT",
    help="With --production: write this many keys first, and measure only puts to random ones.",
)
@click.option(
    "--write-iops",
    type=click.IntRange(100, 1_000_000),
    metavar="COUNT",
    help="With --production: limit each node to this many writes and 125 MiB per second; "
    "EBS gp3 allows 3000. Needs root.",
)
@click.option(
    "--peer-load",
    "peer_load_command",
    metavar="COMMAND",
    help="A compiled load generator that has the same flags and JSON output as etcdload.",
)
@click.option(
    "--peer-load-only", is_flag=True, help="Skip the Python generator wherever --peer-load can be used."
)
@click.option(
    "--task",
    "wanted",
    multiple=True,
    metavar="TEXT",
    help="Run only the rows whose names contain this text. May be repeated.",
)
@click.option(
    "--way",
    "ways",
    multiple=True,
    type=click.Choice([path.name for path in ACCESS_PATHS if path.system != "third"]),
    help="Run only this access path, in addition to etcd. May be repeated.",
)
@click.option(
    "--rounds", type=click.IntRange(1, 1000), help=_help_with_defaults("Runs of each row", "rounds")
)
@click.option(
    "--seconds",
    "--duration",
    type=duration(0.1, 3600),
    help=f"Length of one run. Default: {FULL['seconds']:g}, "
    f"or {config.COMPARE_COMPACTING_S:g} in the steady state.",
)
@click.option(
    "--warmup",
    type=duration(0, 3600),
    help=_help_with_defaults("Warm-up before each run", "warmup"),
)
@click.option(
    "--trials",
    type=click.IntRange(0, config.TRIALS_MAX),
    help=_help_with_defaults("Failovers of each kind, per access path", "trials"),
)
@click.option(
    "--processes",
    type=click.IntRange(1, config.PROCESSES_MAX),
    default=2,
    show_default=True,
    help="Number of generator processes for rows with two or more clients.",
)
@ROUND_TRIP_OPTION
@ETCD_COMPARISON_OPTIONS
@output_options
def compare(
    rounds: int | None,
    seconds: float | None,
    warmup: float | None,
    trials: int | None,
    sync_delay_ms: int | None,
    round_trip_ms: float | None,
    peer_load_command: str | None,
    directory: Path | None,
    json_path: Path | None,
    markdown_path: Path | None,
    plot_path: Path | None,
    **selection: Unpack[Selection],
) -> None:
    """Compare raftd with etcd. This starts both, and measures throughput, latency, cost and failover.

    Most rows are short bursts. In the "steady state" row, 64 clients overwrite 10,000 keys for a minute while
    the history is compacted every five seconds. That row has at most three rounds.
    """
    delays = Delays()
    if sync_delay_ms is not None:
        delays["sync_delay_ms"] = sync_delay_ms
    if round_trip_ms is not None:
        delays["round_trip_ms"] = round_trip_ms
    default = QUICK if selection["quick"] else FULL
    flags: CompareFlags = {
        **selection,
        **delays,
        "peer_load": peer_load_command,
        "rounds": rounds or default["rounds"],
        "seconds": seconds or default["seconds"],
        "compacting_seconds": seconds or config.COMPARE_COMPACTING_S,
        "warmup": default["warmup"] if warmup is None else warmup,
        "trials": default["trials"] if trials is None else trials,
    }
    if flags["production"]:
        flags["trials"] = 0
    _check_combination(flags, has_peer_load=bool(peer_load_command))
    results, was_cut_short = _measure(flags, directory or Path(tempfile.gettempdir()))
    task, access_path = PRODUCTION_HEADLINE if flags["production"] else HEADLINE
    document: CompareDocument = {**results, **headline(results["runs"], task, access_path)}
    plot = partial(plot_compare, document, plot_path) if plot_path else None
    publish(document, partial(tables, document), notes(document), json_path, markdown_path, plot)
    has_problems = any(
        figures["problems"] for paths in document["failover"].values() for figures in paths.values()
    )
    if was_cut_short or has_problems:
        sys.exit(1)
    if failure := failure_of(errors_of(document["runs"])):
        raise click.ClickException(failure)


def _measure(flags: CompareFlags, base: Path) -> tuple[CompareResults, bool]:
    """Return the results, and whether a failure has cut them short. Raises ClickException if there are no
    results."""
    results: CompareResults | None = None
    failure: str | None = None
    paths = access_paths(flags["ways"], has_third=bool(flags["third"]))
    try:
        binary = etcd.find()
        peer_load = PeerLoad(flags["peer_load"]) if flags["peer_load"] else None
        results = {
            **heading("compare", flags, measure(base)),
            "ways": {path.name: path.title for path in paths},
            "runs": [],
            "failover": {name: {} for name in SIGNAL_FAULTS},
            "idle_cpu_share": {},
            "interrupted": True,
        }
        results["versions"]["etcd"] = etcd.version(binary)
        peers = _peer_programs(binary, flags["third"])
        with own_directory(base, "compare") as directory, ExitStack() as stack:
            iops = flags["write_iops"]
            limits = stack.enter_context(closing(WriteLimits(directory, iops))) if iops else None
            trio.run(_run, directory, peers, paths, peer_load, limits, flags, results)
    except* (ClusterFailed, DiskRefused, LoadFailed, NoServer) as failures:
        failure = first_error(failures)
    if results is None or not results["runs"]:
        raise click.ClickException(failure or "interrupted before the first run finished")
    if failure is not None:
        click.echo(f"Error: {failure}", err=True)
    return results, failure is not None


def _check_combination(flags: CompareFlags, *, has_peer_load: bool) -> None:
    if flags["peer_load_only"] and not has_peer_load:
        raise click.UsageError("--peer-load-only needs --peer-load")
    if flags["production"] and (not has_peer_load or flags.get("round_trip_ms")):
        raise click.UsageError(
            "--production needs --peer-load with etcdload, and cannot be used with --round-trip"
        )
    if flags.get("sync_delay_ms") and not flags["production"]:
        raise click.UsageError("--sync-delay needs --production")
    if (flags["random_keys"] or flags["write_iops"]) and not flags["production"]:
        raise click.UsageError("--random-keys and --write-iops need --production")


def _peer_programs(binary: str, third: str | None) -> dict[System, str]:
    """Return the programs that are started as etcd is. Raises ClusterFailed."""
    if not third:
        return {"etcd": binary}
    if not (program := binary if third == "etcd" else shutil.which(third)):
        raise ClusterFailed(f"--third: cannot find the program {third}")
    return {"etcd": binary, "third": program}


@asynccontextmanager
async def _running_clusters(
    directory: Path, peers: Mapping[System, str], flags: CompareFlags
) -> AsyncIterator[dict[System, ClusterUnderTest]]:
    """Run raftd and its peers under the same conditions. Raises ClusterFailed."""
    for system in ("raftd", *peers):
        (directory / system).mkdir()
    raftd_directory = directory / "raftd"
    uses_tls = flags["production"]
    round_trip_ms, delay_ms = flags.get("round_trip_ms"), flags.get("sync_delay_ms", 0)
    peer_flags = [FAST_LOGIN] if uses_tls else []
    peer_flags += shlex.split(flags["peer_flags"])
    async with AsyncExitStack() as stack:
        cluster_context = local_cluster(
            raftd_directory, tls=uses_tls, round_trip_ms=round_trip_ms, sync_delay_ms=delay_ms
        )
        clusters: dict[System, ClusterUnderTest] = {"raftd": await stack.enter_async_context(cluster_context)}
        for system, program in peers.items():
            cluster_context = local_etcd(
                program,
                directory / system,
                peer_flags,
                certificates=raftd_directory if uses_tls else None,
                round_trip_ms=round_trip_ms,
                sync_delay_ms=delay_ms,
            )
            clusters[system] = await stack.enter_async_context(cluster_context)
        yield clusters


async def _run(
    directory: Path,
    peers: Mapping[System, str],
    paths: list[AccessPath],
    peer_load: PeerLoad | None,
    limits: WriteLimits | None,
    flags: CompareFlags,
    document: CompareResults,
) -> None:
    """Fill in the document step by step, so that an interrupted run keeps the completed steps."""
    stop = trio.Event()
    production_rows = RANDOM_KEYS if flags["random_keys"] else PRODUCTION
    rows = production_rows if flags["production"] else tasks(flags["quick"], peer_load)
    selected_tasks = chosen_tasks(rows, flags["wanted"], quick=flags["quick"])
    if not selected_tasks:
        raise LoadFailed("--task matches no row; try 'put', '64 clients' or 'steady state'")
    steps = list(order(flags["rounds"], selected_tasks, paths))
    failover_paths = [path for path in paths if path.name in FAILOVER_PATHS]
    failovers_s = len(SIGNAL_FAULTS) * len(failover_paths) * flags["trials"] * config.COMPARE_TRIAL_S
    progress = StepProgress(0.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_at_signal, stop)
        try:
            async with _running_clusters(directory, peers, flags) as clusters:
                if flags["production"] and peer_load is not None:
                    peer_load.add_flags(login_flags(directory / "raftd"))
                    peer_load.add_flags(["-random"] if flags["random_keys"] else [])
                comparison = Comparison(
                    clusters,
                    peer_load,
                    flags["seconds"],
                    flags["warmup"],
                    flags["processes"],
                    progress,
                    flags["peer_load_only"],
                    flags["compacting_seconds"],
                    flags["random_keys"] or 0,
                )
                rounds_s = sum(comparison.estimate_s(task, path) for _, task, path in steps)
                progress.expect(rounds_s + failovers_s)
                await comparison.prepare(rows[0].value_bytes)
                if flags["production"]:
                    for cluster in clusters.values():
                        await enable_users(cluster)
                        if limits is not None:
                            limits.apply_to(node.pid for node in cluster.record.nodes)
                document["idle_cpu_share"] = await comparison.idle()
                await comparison.rounds(steps, document["runs"], stop)
                if flags["trials"]:
                    for name, fault in SIGNAL_FAULTS.items():
                        figures_by_path = document["failover"][name]
                        await _run_failovers(
                            clusters,
                            failover_paths,
                            name,
                            fault,
                            flags["trials"],
                            figures_by_path,
                            progress,
                            stop,
                        )
        finally:
            progress.close()
        document["interrupted"] = stop.is_set()
        nursery.cancel_scope.cancel()


async def _run_failovers(
    clusters: Mapping[System, ClusterUnderTest],
    paths: list[AccessPath],
    fault_name: str,
    fault: Fault,
    trials: int,
    figures_by_path: dict[str, PathFailovers],
    progress: StepProgress,
    stop: trio.Event,
) -> None:
    """Run the failover trials, alternating between the clusters, and record them in `figures_by_path`."""
    trials_by_path: dict[AccessPath, list[Trial]] = {path: [] for path in paths}

    def on_start(path: AccessPath, number: int) -> None:
        progress.step(f"{display_name(fault_name)} {number}/{trials}: {path.title}", config.COMPARE_TRIAL_S)

    def on_trial(path: AccessPath, trial: Trial) -> None:
        trials_by_path[path].append(trial)
        figures_by_path[path.name] = {
            "title": path.title,
            "rate": config.FAILOVER_RATE,
            **failover_figures(trials_by_path[path]),
        }

    async with AsyncExitStack() as stack:
        runs: dict[AccessPath, FailoverRun] = {}
        for path in paths:
            run = failover_run(
                clusters[path.system],
                fault,
                protocol=path.protocol,
                with_logs=path.system == "raftd",
                at_nodes=path.name in ("stock-nodes", "etcd"),
            )
            runs[path] = await stack.enter_async_context(run)
        await run_trials(runs, trials, on_trial, on_start=on_start, stop=stop)
