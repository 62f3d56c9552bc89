"""`failover --local`: fails the leader of a cluster on this machine."""

import tempfile
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import cast

import click
import trio

from bench import config
from bench.clusters import etcd
from bench.clusters.booting import booted
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest, adopted
from bench.clusters.disk_latency import DiskRefused, measure
from bench.clusters.local import local_cluster, local_etcd
from bench.clusters.netns import Partition, check_possible, network
from bench.clusters.scratch import own_directory
from bench.commands.failover.outcome import Options, Outcome, outcome, recorded_flags
from bench.flags import first_error
from bench.generator.endpoint_check import NoServer
from bench.generator.workload import Workload
from bench.live.options import ALL, SYNONYMS, refuse_if_typed
from bench.live.workspace import removed_afterwards
from bench.model.failover import FailoverFlags, PeerFailovers
from bench.results.document import heading
from bench.results.host import host
from bench.signals import stop_at_signal
from bench.trials.faults import SIGNAL_FAULTS, Fault, FaultName, check_voters
from bench.trials.outages import failover_figures, report_trial
from bench.trials.series import run_trials
from bench.trials.trial import Trial, failover_run

type _ClusterContext = AbstractAsyncContextManager[ClusterUnderTest]
"""Runs a cluster while it is entered."""

_EQUAL_TIMEOUTS = ("--election-timeout=300", "--heartbeat-interval=50")
"""Gives etcd raftd's defaults."""


def local(flags: Options) -> Outcome:
    """Fail the leader of a new cluster, or of the running cluster that --cluster names."""
    refuse_if_typed("needs --dir", "yes")
    if flags["peer"]:
        refuse_if_typed("cannot be used with --peer", "cluster_directory", "nodes", "round_trip_ms")
    wanted = SYNONYMS.get(flags["wanted"], flags["wanted"])
    faults = _choose_faults(wanted, flags)
    if flags["cluster_directory"] is None:
        click.echo("Starting a local cluster. To measure a running one, use --observe.", err=True)
    recorded = recorded_flags(flags, wanted, flags["trials"] or config.FAILOVER_LOCAL_TRIALS)
    recorded.update({"seed": flags["seed"], "round_trip_ms": flags["round_trip_ms"]})
    run = _LocalRun(flags, recorded, {fault: [] for fault in faults})
    disk = None
    failure = None
    host_before = host()
    base = flags["cluster_directory"] or flags["directory"] or Path(tempfile.gettempdir())
    try:
        disk = measure(base)
        for fault in faults:
            if not run.is_interrupted:
                run.run_fault(fault, base)
    except* (ClusterFailed, DiskRefused, NoServer) as failures:
        failure = first_error(failures)
    figures = {fault: failover_figures(trials) for fault, trials in run.etcd_trials.items()}
    peer = PeerFailovers(version=etcd.version(etcd.find()), faults=figures) if figures else None
    return outcome(heading("failover", recorded, disk) | {"host": host_before}, run.trials, failure, peer)


def _choose_faults(wanted: str, flags: Options) -> list[FaultName]:
    """Return the faults to run; for `all`, those that are possible on this machine. The partition comes
    first, because it moves this process to another network namespace, and existing threads would stay
    behind."""
    cluster_directory, round_trip_ms = flags["cluster_directory"], flags["round_trip_ms"]
    if cluster_directory is not None and round_trip_ms:
        raise click.UsageError("with --cluster, pass --round-trip to raftd-bench cluster instead")
    blocker = ""
    if cluster_directory is not None:
        blocker = "only works on a cluster that this command starts, without --cluster"
    elif round_trip_ms:
        blocker = "does not work with --round-trip"
    elif flags["peer"]:
        blocker = "does not work with --peer"
    if wanted == "partition" and blocker:
        raise click.UsageError(f"--fault partition {blocker}")
    if wanted != ALL:
        return [cast(FaultName, wanted)]
    by_signal: list[FaultName] = ["kill", "term", "pause"]
    try:
        if blocker:
            raise ClusterFailed(f"it {blocker}")
        check_possible()
    except ClusterFailed as error:
        click.echo(f"skipping partition: {error}", err=True)
        return by_signal
    return ["partition", *by_signal]


@dataclass(slots=True)
class _LocalRun:
    """Collects the finished trials by fault, and notes the cluster's shape in `recorded`."""

    flags: Options
    recorded: FailoverFlags
    trials: dict[str, list[Trial]]
    etcd_trials: dict[str, list[Trial]] = field(default_factory=dict)
    is_interrupted: bool = False

    def run_fault(self, name: FaultName, base: Path) -> None:
        """Run all trials of one fault. Raises ClusterFailed."""
        flags = self.flags
        if flags["cluster_directory"]:
            running = adopted(flags["cluster_directory"].absolute())
            check_voters(len(running.record.nodes))
            trio.run(self._run, name, SIGNAL_FAULTS[name], nullcontext(running), None)
            return
        nodes, proxies, tls = flags["nodes"], flags["proxies"], flags["tls"]
        with own_directory(base, "failover") as directory:
            if name == "partition":
                with network(nodes) as namespaces:  # before Trio starts any thread
                    cluster_context = booted(namespaces.plan(directory, proxies), namespaces.prefixes)
                    trio.run(self._run, name, Partition(namespaces), cluster_context, None)
                return
            cluster_context = local_cluster(
                directory, nodes, proxies, tls=tls, round_trip_ms=flags["round_trip_ms"]
            )
            etcd_context = None
            if flags["peer"]:
                certificates = directory if tls else None
                etcd_context = local_etcd(etcd.find(), directory, _EQUAL_TIMEOUTS, certificates=certificates)
            trio.run(self._run, name, SIGNAL_FAULTS[name], cluster_context, etcd_context)

    async def _run(
        self,
        name: FaultName,
        fault: Fault,
        cluster_context: _ClusterContext,
        etcd_context: _ClusterContext | None,
    ) -> None:
        """Ctrl-C takes effect after the current trial."""
        flags = self.flags
        trial_count = self.recorded["trials"]
        stop = trio.Event()
        run_on = partial(
            failover_run, fault=fault, rate=flags["rate"], timeout_s=flags["timeout_s"], seed=flags["seed"]
        )

        def on_trial(system: str, trial: Trial) -> None:
            if system == "etcd":
                self.etcd_trials.setdefault(name, []).append(trial)
            else:
                self.trials[name].append(trial)
                report_trial(name, trial, trial_count)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_at_signal, stop)
            async with cluster_context as cluster, AsyncExitStack() as stack:
                record = cluster.record
                self.recorded.update(
                    {"nodes": len(record.nodes), "proxies": len(record.proxies), "tls": bool(record.tls)}
                )
                raftd_run = run_on(cluster, protocol=flags["protocol"], with_logs=True)
                runs = {"raftd": await stack.enter_async_context(raftd_run)}
                if flags["cluster_directory"]:
                    prefix = f"{runs['raftd'].keys.decode()}/"
                    probe_workload = Workload(
                        "put", cluster.endpoints, total=1, prefix=prefix, tls=record.tls
                    )
                    await stack.enter_async_context(removed_afterwards(probe_workload))
                if etcd_context is not None:
                    peer = await stack.enter_async_context(etcd_context)
                    etcd_run = run_on(peer, protocol="etcd", with_logs=False, at_nodes=True)
                    runs["etcd"] = await stack.enter_async_context(etcd_run)
                await run_trials(runs, trial_count, on_trial, stop=stop)
            nursery.cancel_scope.cancel()
        self.is_interrupted = stop.is_set()
