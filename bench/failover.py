"""`bench failover`: measures how long writes stall when the leader fails, and checks that none is lost or
duplicated."""

import random
import secrets
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import click
import trio

from bench import config
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest, adopted, booted
from bench.clusters.layout import open_layout, plan
from bench.clusters.netns import Partition, check_possible, network
from bench.clusters.records import ClusterRecord
from bench.disk import DiskRefused, measure
from bench.flags import ROUND_TRIP_OPTION, FiniteRange, directory_option, duration, first_error
from bench.generator.connections import NoServer, open_connections
from bench.generator.workload import PROTOCOLS, Protocol, Workload
from bench.live.observation import OBSERVED, Observation
from bench.live.options import (
    ALL,
    SSH_OPTIONS,
    SYNONYMS,
    faults_over_ssh,
    given,
    operator_of,
    passed_on,
    refuse,
)
from bench.live.over_ssh import Order, run_over_ssh
from bench.live.workspace import announced, below_fresh_prefix, in_workspace
from bench.results.document import heading, write_document
from bench.results.plots import plot_failover
from bench.results.publish import output_options, publish
from bench.server_options import PREFIX_OPTION, SERVER_PARAMETERS, SERVERS, take_credentials
from bench.signals import stop_at_signal
from bench.trials.faults import FAULTS, Fault, FaultName, Kill, Pause, Term
from bench.trials.outages import failover_figures, notes, report_trial, tables, totals
from bench.trials.probe import RoundRobin
from bench.trials.trial import FailoverRun, Trial
from clientctl.cli.options import combined
from raftd.shared.process.ports import PortGuard

_OF_OWN_CLUSTER = ("nodes", "proxies", "cluster_directory", "directory", "seed", "tls", "round_trip_ms")
_TRIALS = 30


@click.command()
@click.option(
    "--fault",
    "wanted",
    type=click.Choice((*FAULTS, *SYNONYMS, ALL)),
    default="kill",
    show_default=True,
    help="stop is term, and freeze is pause. all: each fault that is possible, in turn.",
)
@click.option(
    "--trials",
    type=click.IntRange(1, config.TRIALS_MAX),
    help=f"Failovers of each kind. Default: {_TRIALS}; 1 if you cause them, and {config.OVER_SSH_TRIALS} "
    "over SSH.",
)
@click.option("--nodes", type=click.IntRange(3, 9), default=3, show_default=True)
@click.option("--proxies", type=click.IntRange(1, 9), default=2, show_default=True)
@click.option("--protocol", type=click.Choice(PROTOCOLS), default="session", show_default=True)
@click.option(
    "--rate",
    type=FiniteRange(1, 10_000),
    default=config.FAILOVER_RATE,
    show_default=True,
    help="Writes per second, through the first proxy.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=duration(0.01, 600),
    default=config.OPERATION_TIMEOUT_S,
    show_default=True,
    help="Timeout of one write.",
)
@directory_option(
    "--cluster",
    "cluster_directory",
    "Use the cluster that `bench cluster --data-dir` runs there, instead of starting one.",
)
@directory_option(
    "--data-dir", "directory", "Directory for the data of its own cluster. Default: the temporary directory."
)
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for the timing of the faults.")
@click.option("--tls", is_flag=True, help="Use TLS in its own cluster; always on for a partition.")
@ROUND_TRIP_OPTION
@click.option(
    "--observe",
    is_flag=True,
    help="Measure a running cluster, whose leader you fail when you are asked to. "
    "--endpoints and --prefix imply it.",
)
@combined(*SERVERS, PREFIX_OPTION)
@SSH_OPTIONS
@output_options
def failover(
    json_path: Path | None, markdown_path: Path | None, plot_path: Path | None, **flags: Any
) -> None:
    """Fail the leader repeatedly under write load, and measure each phase of the outage.

    By default it starts a cluster of its own. kill is SIGKILL, term is SIGTERM, pause is SIGSTOP. partition
    cuts off the leader's network: it needs root, and uses network namespaces that this command creates.

    With --observe, it harms nothing: it writes to a running raftd or etcd, below a prefix that it deletes
    afterwards, and waits for you to stop the leader. With --dir and --fault, it does that itself, over SSH.
    """
    if flags["setup_directory"] or given("observe", "prefix", "cues", *SERVER_PARAMETERS):
        refuse("is for a cluster that bench starts itself", *_OF_OWN_CLUSTER)
        document, failure = _of_running_cluster(flags)
    else:
        refuse("needs --dir", "yes")
        flags["trials"] = flags["trials"] or _TRIALS
        names = ("wanted", "trials", "protocol", "rate", "timeout_s", *_OF_OWN_CLUSTER)
        document, failure = _of_own_cluster(**{name: flags[name] for name in names})
    if flags["cues"]:  # the caller shows it
        write_document(Path("-"), document)
    else:
        publish(document, partial(tables, document), notes(document), json_path, markdown_path)
    if plot_path is not None:
        plot_failover(document, plot_path)
    if failure is not None:
        raise click.ClickException(failure)
    if document["problems"]:
        sys.exit(1)


def _figures(done: Mapping[str, Sequence[Trial]], planned: int, failure: str | None) -> dict[str, Any]:
    """Return the figures of the trials of each fault. Raises ClickException if there is none."""
    if not (every_trial := [trial for trials in done.values() for trial in trials]):
        raise click.ClickException(failure or "interrupted before the first trial finished")
    faults = {fault: failover_figures(done[fault]) for fault in (*FAULTS, OBSERVED) if done.get(fault)}
    return totals(every_trial) | {"faults": faults, "interrupted": len(every_trial) < planned}


def _of_running_cluster(flags: dict[str, Any]) -> tuple[dict[str, Any], str | None]:
    """Return the document, and why the run has ended early, if it has failed."""
    if directory := flags["setup_directory"]:
        refuse("does not go with --dir, which takes the client machine's settings", *SERVER_PARAMETERS)
        if flags["observe"]:
            refuse("does not go with --observe, which harms nothing; give one of them", "wanted")
        faults = faults_over_ssh(flags["wanted"] if given("wanted") else None)
        passed = passed_on(flags, "protocol", "rate", "timeout_s", *([] if faults else ["trials"]))
        trials = flags["trials"] or config.OVER_SSH_TRIALS
        document = run_over_ssh(
            Order(directory, ["failover", *passed], flags["prefix"], faults, trials, flags["yes"])
        )
        return document, "not all trials have finished" if document["interrupted"] else None
    refuse(
        "needs --dir, the directory of `clientctl setup`; without it, you cause the faults", "wanted", "yes"
    )
    credentials, (operator, faults), trials = (
        take_credentials(flags),
        operator_of(flags["cues"]),
        flags["trials"] or 1,
    )
    shown = {name: flags[name] for name in ("endpoints", "protocol", "rate", "timeout_s")}
    workload = Workload(
        "put", total=1, prefix=flags["prefix"] or Workload.DEFAULT_PREFIX, **shown, **credentials._asdict()
    )
    done: dict[str, list[Trial]] = {fault: [] for fault in faults}

    def on_trial(fault: str, trial: Trial) -> None:
        done[fault].append(trial)
        report_trial(fault, trial, trials)

    async def observe() -> None:
        chosen = await announced(below_fresh_prefix(workload), may_switch_protocol=may_switch_protocol)
        shown["protocol"] = chosen.protocol
        await in_workspace(chosen, partial(Observation(chosen, operator, on_trial).run, faults, trials))

    failure, may_switch_protocol = None, not given("protocol")
    try:
        trio.run(observe)
    except* (ClusterFailed, NoServer) as failures:
        failure = first_error(failures)
    figures = _figures(done, trials * len(faults), failure)
    return heading("failover", shown | {"fault": ",".join(faults), "trials": trials}, None) | figures, failure


def _of_own_cluster(
    wanted: str,
    cluster_directory: Path | None,
    directory: Path | None,
    nodes: int,
    proxies: int,
    tls: bool,
    **flags: Any,
) -> tuple[dict[str, Any], str | None]:
    """Like `_of_running_cluster`."""
    wanted = SYNONYMS.get(wanted, wanted)
    faults = _faults(wanted, cluster_directory, flags["round_trip_ms"])
    if cluster_directory is None:
        click.echo("Starting a cluster of its own; to measure a running one, give --observe.", err=True)
    done: dict[str, list[Trial]] = {}
    failure: str | None = None
    base = cluster_directory or directory or Path(tempfile.gettempdir())
    try:
        disk = measure(base)
        for fault in faults:
            trials: list[Trial] = []
            with _prepared(
                fault, cluster_directory, base, nodes, proxies, flags["round_trip_ms"], tls=tls
            ) as fault_plan:
                done[fault] = trials
                if trio.run(_run, fault_plan, trials, flags):
                    break
    except* (ClusterFailed, DiskRefused) as failures:
        failure = first_error(failures)
    figures = _figures(done, flags["trials"] * len(faults), failure)
    shown = {"fault": wanted, "nodes": nodes, "proxies": proxies, "tls": tls, **flags}
    return heading("failover", shown, disk) | figures, failure


def _faults(wanted: str, cluster_directory: Path | None, round_trip_ms: float | None) -> list[FaultName]:
    """Return the faults to run; for `all`, those that are possible on this machine. The partition comes
    first, because it moves this process to another network namespace, and existing threads would stay
    behind."""
    if cluster_directory is not None and round_trip_ms:
        raise click.UsageError("with --cluster, give --round-trip to bench cluster instead")
    obstacle = ""
    if cluster_directory is not None:
        obstacle = "only works on a cluster of its own, without --cluster"
    elif round_trip_ms:
        obstacle = "does not work with --round-trip"
    if wanted == "partition" and obstacle:
        raise click.UsageError(f"--fault partition {obstacle}")
    if wanted != ALL:
        return [cast(FaultName, wanted)]
    simple: list[FaultName] = ["kill", "term", "pause"]
    try:
        if obstacle:
            raise ClusterFailed(f"it {obstacle}")
        check_possible()
    except ClusterFailed as error:
        click.echo(f"partition is left out: {error}", err=True)
        return simple
    return ["partition", *simple]


@dataclass(slots=True)
class FaultPlan:
    """A fault and its target cluster, which is either running or still to be started."""

    name: FaultName
    fault: Fault
    running: ClusterUnderTest | None = None
    planned: ClusterRecord | None = None
    prefixes: Mapping[str, Sequence[str]] = field(default_factory=dict)


@contextmanager
def _prepared(
    fault: FaultName,
    cluster_directory: Path | None,
    base: Path,
    nodes: int,
    proxies: int,
    round_trip_ms: float | None,
    *,
    tls: bool,
) -> Iterator[FaultPlan]:
    """Prepare addresses, directories and, for a partition, the network, before any thread is started. They
    are removed afterwards, but the logs are kept if the benchmark fails. Raises ClusterFailed."""
    simple: dict[str, Callable[[], Fault]] = {"kill": Kill, "term": Term, "pause": Pause}
    if cluster_directory is not None:
        yield FaultPlan(fault, simple[fault](), running=adopted(cluster_directory.absolute()))
        return
    with own_directory(base, "failover") as made:
        if fault == "partition":
            with network(nodes) as its_network:
                planned = its_network.plan(made, proxies)
                yield FaultPlan(fault, Partition(its_network), planned=planned, prefixes=its_network.prefixes)
        else:
            guard = PortGuard()
            try:
                planned = plan(
                    made, open_layout(made, nodes, proxies, guard, tls=tls, round_trip_ms=round_trip_ms)
                )
                yield FaultPlan(fault, simple[fault](), planned=planned)
            finally:
                guard.close()


@contextmanager
def own_directory(base: Path, what: str) -> Iterator[Path]:
    """Create a temporary directory for a cluster. It is removed afterwards, unless the benchmark fails and
    its logs are needed."""
    try:
        made = Path(tempfile.mkdtemp(prefix=f"bench-{what}-", dir=base))
    except OSError as error:
        raise ClusterFailed(f"cannot use {base}: {error.strerror}") from None
    try:
        yield made
    except BaseException:
        click.echo(f"The processes' logs are in {made}", err=True)
        raise
    shutil.rmtree(made)


async def _run(fault_plan: FaultPlan, trials: list[Trial], flags: dict[str, Any]) -> bool:
    """Run all trials of one fault. Ctrl-C stops after the current trial; return True in that case."""
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_at_signal, stop)
        if fault_plan.running is not None:
            await _trials(fault_plan.running, fault_plan, trials, flags, stop)
        else:
            assert fault_plan.planned is not None
            async with booted(fault_plan.planned, fault_plan.prefixes) as cluster:
                await _trials(cluster, fault_plan, trials, flags, stop)
        nursery.cancel_scope.cancel()
    return stop.is_set()


async def _trials(
    cluster: ClusterUnderTest,
    fault_plan: FaultPlan,
    trials: list[Trial],
    flags: dict[str, Any],
    stop: trio.Event,
) -> None:
    async with failover_run(
        cluster,
        fault_plan.fault,
        protocol=flags["protocol"],
        rate=flags["rate"],
        timeout_s=flags["timeout_s"],
        seed=flags["seed"],
        with_logs=True,
    ) as run:
        for index in range(1, flags["trials"] + 1):
            if stop.is_set():
                return
            trials.append(await run.trial(index))
            report_trial(fault_plan.name, trials[-1], flags["trials"])


@asynccontextmanager
async def failover_run(
    cluster: ClusterUnderTest,
    fault: Fault,
    *,
    protocol: Protocol,
    rate: float,
    timeout_s: float,
    seed: int,
    with_logs: bool,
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
    async with AsyncExitStack() as stack:
        connections = []
        for endpoints in routes:
            connections += await stack.enter_async_context(
                open_connections(replace(workload, endpoints=endpoints))
            )
        yield FailoverRun(cluster, fault, RoundRobin(connections), rate, with_logs, random.Random(seed), keys)
