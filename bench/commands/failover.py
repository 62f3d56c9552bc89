"""`bench failover`: measures how long writes stall when the leader fails, and checks that none is lost or
duplicated."""

import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple, Unpack, cast

import click
import trio

from bench import config
from bench.clusters import etcd
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest, adopted, booted
from bench.clusters.disk_latency import DiskRefused, measure
from bench.clusters.layout import open_layout, plan
from bench.clusters.netns import Partition, check_possible, network
from bench.clusters.records import ClusterRecord
from bench.clusters.scratch import own_directory
from bench.flags import ROUND_TRIP_OPTION, FiniteRange, directory_option, duration, first_error
from bench.generator.endpoint_check import NoServer
from bench.generator.workload import PROTOCOLS, Protocol, Workload
from bench.live.conditions import described, take_reading
from bench.live.leaders import check_survives_failure
from bench.live.observation import OBSERVED, Observation
from bench.live.options import (
    ALL,
    SSH_OPTIONS,
    SYNONYMS,
    FaultChoice,
    LiveOptions,
    faults_by_signal,
    given,
    operator_of,
    passed_on,
    refuse,
)
from bench.live.over_ssh import Order, run_over_ssh
from bench.live.workspace import announce_and_probe, choose_prefix, in_workspace, removed_afterwards
from bench.model.cluster import Cluster
from bench.model.common import Heading
from bench.model.failover import FailoverDocument, FailoverFlags, PeerFailovers
from bench.results.document import heading, write_document
from bench.results.host import host
from bench.results.plots import plot_failover
from bench.results.publish import output_options, publish
from bench.server_options import (
    PREFIX_OPTION,
    SERVER_PARAMETERS,
    SERVERS,
    find_cluster,
    has_configured_cluster,
)
from bench.signals import stop_at_signal
from bench.trials.faults import FAULTS, SIGNAL_FAULTS, Fault, FaultName, check_voters
from bench.trials.outages import failover_figures, notes, report_trial, tables, totals
from bench.trials.trial import Trial, failover_run
from clientctl.cli.options import combined
from clientctl.tools.members.survey import Survey
from raftd.shared.ports import PortGuard

_OF_OWN_CLUSTER = (
    "local",
    "nodes",
    "proxies",
    "cluster_directory",
    "directory",
    "seed",
    "tls",
    "round_trip_ms",
    "peer",
)
_TRIALS = 30
_EQUAL_TIMEOUTS = ("--election-timeout=300", "--heartbeat-interval=50")
"""Gives etcd raftd's defaults."""


class _Options(LiveOptions):
    local: bool
    observe: bool
    wanted: str
    nodes: int
    proxies: int
    protocol: Protocol
    rate: float
    timeout_s: float
    cluster_directory: Path | None
    directory: Path | None
    seed: int
    tls: bool
    round_trip_ms: float | None
    peer: str | None


class _Outcome(NamedTuple):
    """The results, and the failure that has cut them short, if any."""

    document: FailoverDocument
    failure: str | None


@click.command()
@click.option(
    "--local", is_flag=True, help="Start a cluster on this machine. Implied by --nodes and similar flags."
)
@click.option(
    "--observe",
    is_flag=True,
    help="Measure a running cluster. You are prompted to stop its leader yourself. Implied by --endpoints "
    "and --prefix.",
)
@SSH_OPTIONS
@click.option(
    "--fault",
    "wanted",
    type=FaultChoice(FAULTS),
    default="kill",
    show_default=True,
    help="kill is SIGKILL, stop is SIGTERM, and freeze is SIGSTOP. partition disconnects a local leader "
    "from the network, and needs root. all runs every available fault in turn.",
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
    "Use the nodes that `raftd-bench cluster --data-dir` is running in this directory, instead of starting "
    "new ones.",
)
@directory_option(
    "--data-dir", "directory", "Directory for the local cluster's data. Default: the temporary directory."
)
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for the timing of the faults.")
@click.option(
    "--tls", is_flag=True, help="Use TLS in the local cluster. TLS is always enabled for a partition."
)
@ROUND_TRIP_OPTION
@click.option(
    "--peer",
    type=click.Choice(["etcd"]),
    help="After each trial, run the same trial against the newest etcd on the PATH, with raftd's default "
    "timeouts.",
)
@combined(*SERVERS, PREFIX_OPTION)
@output_options
def failover(
    json_path: Path | None, markdown_path: Path | None, plot_path: Path | None, **flags: Unpack[_Options]
) -> None:
    """Measure how long writes stall when the leader fails. Afterwards, every write is checked.

    --local starts a cluster on this machine, and makes its leader fail repeatedly.

    --observe causes no faults. It writes to a running raftd or etcd, under a prefix that it deletes
    afterwards, and waits for you to stop the leader.

    --dir with --fault makes the leader of an installed cluster fail, over SSH.

    The default is --observe if clientctl is configured for a cluster and --fault is not used. Otherwise it is
    --local.
    """
    document, failure = _mode(flags)(flags)
    if given("cues"):  # the caller shows it
        write_document(Path("-"), document)
    else:
        plot = partial(plot_failover, document, plot_path) if plot_path else None
        publish(document, partial(tables, document), notes(document), json_path, markdown_path, plot)
    if failure is not None:
        raise click.ClickException(failure)
    if document["problems"]:
        sys.exit(1)


def _mode(flags: _Options) -> Callable[[_Options], _Outcome]:
    """Return the kind of run that the command line asks for. Raises UsageError if it asks for two."""
    if given("setup_directory", "observe", "prefix", "cues", *SERVER_PARAMETERS):
        refuse("only applies to a cluster that raftd-bench starts itself", *_OF_OWN_CLUSTER)
        return _over_ssh if flags["setup_directory"] else _observed
    if not given("wanted", *_OF_OWN_CLUSTER) and has_configured_cluster():
        return _observed
    return _local


def _outcome(
    head: Heading[FailoverFlags],
    done: Mapping[str, Sequence[Trial]],
    failure: str | None,
    peer: PeerFailovers | None = None,
    cluster: Cluster | None = None,
) -> _Outcome:
    """Summarize the finished trials of each planned fault. Raises ClickException if there is none."""
    if not (every_trial := [trial for trials in done.values() for trial in trials]):
        raise click.ClickException(failure or "interrupted before the first trial finished")
    faults = {fault: failover_figures(done[fault]) for fault in (*FAULTS, OBSERVED) if done.get(fault)}
    interrupted = len(every_trial) < head["flags"]["trials"] * len(done)
    return _Outcome(
        {
            **head,
            **totals(every_trial),
            "faults": faults,
            "etcd": peer,
            "cluster": cluster,
            "interrupted": interrupted,
        },
        failure,
    )


def _recorded(flags: _Options, fault: str, trials: int) -> FailoverFlags:
    return {
        "fault": fault,
        "trials": trials,
        "protocol": flags["protocol"],
        "rate": flags["rate"],
        "timeout_s": flags["timeout_s"],
    }


def _over_ssh(flags: _Options) -> _Outcome:
    """Observe from the client machine of an installed cluster, and cause the faults from here."""
    assert flags["setup_directory"] is not None
    refuse("cannot be used with --dir, which uses the client machine's settings", *SERVER_PARAMETERS)
    if flags["observe"]:
        refuse("cannot be used with --observe, which causes no faults; choose one of them", "wanted")
    faults = faults_by_signal(flags["wanted"] if given("wanted") else None)
    passed = passed_on(flags, "protocol", "rate", "timeout_s", *([] if faults else ["trials"]))
    trials = flags["trials"] or config.OVER_SSH_TRIALS
    order = Order(
        flags["setup_directory"], ["failover", *passed], flags["prefix"], faults, trials, flags["yes"]
    )
    document = cast(FailoverDocument, run_over_ssh(order))
    return _Outcome(document, "not all trials have finished" if document["interrupted"] else None)


def _observed(flags: _Options) -> _Outcome:
    """Write to a running cluster while somebody else fails its leader."""
    refuse(
        "needs --dir, the directory of `clientctl setup`; without it, you have to cause the faults yourself",
        "wanted",
        "yes",
    )
    endpoints, credentials = find_cluster(flags)
    operator, faults = operator_of(flags["cues"])
    trials = flags["trials"] or 1
    recorded = _recorded(flags, ",".join(faults), trials)
    recorded["endpoints"] = endpoints
    workload = Workload(
        "put",
        endpoints,
        flags["protocol"],
        total=1,
        rate=flags["rate"],
        timeout_s=flags["timeout_s"],
        **credentials._asdict(),
    )
    done: dict[str, list[Trial]] = {fault: [] for fault in faults}

    def on_trial(fault: str, trial: Trial) -> None:
        done[fault].append(trial)
        report_trial(fault, trial, trials)

    head, cluster = heading("failover", recorded, None), described(Survey())

    async def observe() -> None:
        chosen = await choose_prefix(workload, flags["prefix"])
        chosen = await announce_and_probe(chosen, may_switch_protocol=not given("protocol"))
        recorded["protocol"] = chosen.protocol
        await check_survives_failure(chosen)
        cluster.update(described((await take_reading(chosen)).survey))
        await in_workspace(chosen, partial(Observation(chosen, operator, on_trial).run, faults, trials))

    failure = None
    try:
        trio.run(observe)
    except* (ClusterFailed, NoServer) as failures:
        failure = first_error(failures)
    return _outcome(head, done, failure, cluster=cluster)


def _local(flags: _Options) -> _Outcome:
    """Fail the leader of a cluster on this machine: a new one, or that of --cluster."""
    refuse("needs --dir", "yes")
    if flags["peer"]:
        refuse("cannot be used with --peer", "cluster_directory", "nodes", "round_trip_ms")
    wanted = SYNONYMS.get(flags["wanted"], flags["wanted"])
    faults = _faults(wanted, flags)
    if flags["cluster_directory"] is None:
        click.echo("Starting a local cluster. To measure a running one, use --observe.", err=True)
    done: dict[str, list[Trial]] = {fault: [] for fault in faults}
    of_peer: dict[str, list[Trial]] = {}
    recorded = _recorded(flags, wanted, flags["trials"] or _TRIALS)
    recorded.update({"seed": flags["seed"], "round_trip_ms": flags["round_trip_ms"]})
    disk, failure, host_before = None, None, host()
    base = flags["cluster_directory"] or flags["directory"] or Path(tempfile.gettempdir())
    try:
        disk = measure(base)
        for fault in faults:
            with _prepared(fault, base, flags) as fault_plan:
                record = fault_plan.running.record if fault_plan.running else fault_plan.planned
                assert record is not None
                recorded.update(
                    {"nodes": len(record.nodes), "proxies": len(record.proxies), "tls": bool(record.tls)}
                )
                of_peer[fault] = fault_plan.peer_trials
                if trio.run(_run, fault_plan, done[fault], flags):
                    break
    except* (ClusterFailed, DiskRefused, NoServer) as failures:
        failure = first_error(failures)
    figures = {fault: failover_figures(trials) for fault, trials in of_peer.items() if trials}
    peer = PeerFailovers(version=etcd.version(etcd.find()), faults=figures) if figures else None
    return _outcome(heading("failover", recorded, disk) | {"host": host_before}, done, failure, peer)


def _faults(wanted: str, flags: _Options) -> list[FaultName]:
    """Return the faults to run; for `all`, those that are possible on this machine. The partition comes
    first, because it moves this process to another network namespace, and existing threads would stay
    behind."""
    cluster_directory, round_trip_ms = flags["cluster_directory"], flags["round_trip_ms"]
    if cluster_directory is not None and round_trip_ms:
        raise click.UsageError("with --cluster, pass --round-trip to raftd-bench cluster instead")
    obstacle = ""
    if cluster_directory is not None:
        obstacle = "only works on a cluster that this command starts, without --cluster"
    elif round_trip_ms:
        obstacle = "does not work with --round-trip"
    elif flags["peer"]:
        obstacle = "does not work with --peer"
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
        click.echo(f"skipping partition: {error}", err=True)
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
    peer: ClusterRecord | None = None
    """An etcd to be started, which gets the same fault."""
    peer_trials: list[Trial] = field(default_factory=list)


@contextmanager
def _prepared(fault: FaultName, base: Path, flags: _Options) -> Iterator[FaultPlan]:
    """Prepare addresses, directories and, for a partition, the network, before any thread is started. They
    are removed afterwards, but the logs are kept if the benchmark fails. Raises ClusterFailed."""
    if directory := flags["cluster_directory"]:
        running = adopted(directory.absolute())
        check_voters(len(running.record.nodes))
        yield FaultPlan(fault, SIGNAL_FAULTS[fault], running=running)
        return
    nodes, proxies = flags["nodes"], flags["proxies"]
    with own_directory(base, "failover") as made:
        if fault == "partition":
            with network(nodes) as its_network:
                planned = its_network.plan(made, proxies)
                yield FaultPlan(fault, Partition(its_network), planned=planned, prefixes=its_network.prefixes)
        else:
            with closing(PortGuard()) as guard:
                layout = open_layout(
                    made, nodes, proxies, guard, tls=flags["tls"], round_trip_ms=flags["round_trip_ms"]
                )
                planned, tls_of = plan(made, layout), made if flags["tls"] else None
                peer = etcd.plan(etcd.find(), made, _EQUAL_TIMEOUTS, guard, tls_of) if flags["peer"] else None
                yield FaultPlan(fault, SIGNAL_FAULTS[fault], planned=planned, peer=peer)


async def _run(fault_plan: FaultPlan, trials: list[Trial], flags: _Options) -> bool:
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
    flags: _Options,
    stop: trio.Event,
) -> None:
    run_on = partial(
        failover_run,
        fault=fault_plan.fault,
        rate=flags["rate"],
        timeout_s=flags["timeout_s"],
        seed=flags["seed"],
    )
    async with AsyncExitStack() as stack:
        run = await stack.enter_async_context(run_on(cluster, protocol=flags["protocol"], with_logs=True))
        if fault_plan.running is not None:
            written = Workload(
                "put", cluster.endpoints, total=1, prefix=f"{run.keys.decode()}/", tls=cluster.record.tls
            )
            await stack.enter_async_context(removed_afterwards(written))
        peer_run = None
        if fault_plan.peer is not None:
            peer = await stack.enter_async_context(booted(fault_plan.peer))
            peer_run = await stack.enter_async_context(
                run_on(peer, protocol="etcd", with_logs=False, at_nodes=True)
            )
        count = flags["trials"] or _TRIALS
        for index in range(1, count + 1):
            if stop.is_set():
                return
            trials.append(await run.trial(index))
            report_trial(fault_plan.name, trials[-1], count)
            if peer_run is not None:
                # The restart of one cluster's node must not fall into the other cluster's trial.
                await cluster.until_steady(config.FAILOVER_STEADY_S, config.FAILOVER_ENTRIES_BEHIND)
                fault_plan.peer_trials.append(await peer_run.trial(index))
                await peer_run.cluster.until_steady(config.FAILOVER_STEADY_S, config.FAILOVER_ENTRIES_BEHIND)
