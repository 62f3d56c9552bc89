"""`bench failover`: measures how long writes stall when the leader fails, and checks that none is lost or
duplicated."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Unpack

import click

from bench import config
from bench.commands.failover.local import local
from bench.commands.failover.observed import observed
from bench.commands.failover.outcome import Options, Outcome
from bench.commands.failover.over_ssh import over_ssh
from bench.flags import ROUND_TRIP_OPTION, FiniteRange, directory_option, duration
from bench.generator.workload import PROTOCOLS
from bench.live.options import (
    SSH_OPTIONS,
    FaultChoice,
    flags_on_command_line,
    is_started_over_ssh,
    refuse_if_typed,
)
from bench.results.document import write_document
from bench.results.plots import plot_failover
from bench.results.publish import output_options, publish
from bench.server_options import PREFIX_OPTION, SERVER_PARAMETERS, SERVERS, has_configured_cluster
from bench.trials.faults import FAULTS
from bench.trials.outages import notes, tables
from clientctl.cli.options import combined

_LOCAL_ONLY = (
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
    help=f"Failovers of each kind. Default: {config.FAILOVER_LOCAL_TRIALS}; 1 if you cause them, and "
    f"{config.OVER_SSH_TRIALS} over SSH.",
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
    json_path: Path | None, markdown_path: Path | None, plot_path: Path | None, **flags: Unpack[Options]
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
    if is_started_over_ssh():
        write_document(Path("-"), document)
    else:
        plot = partial(plot_failover, document, plot_path) if plot_path else None
        publish(document, partial(tables, document), notes(document), json_path, markdown_path, plot)
    if failure is not None:
        raise click.ClickException(failure)
    if document["problems"]:
        sys.exit(1)


def _mode(flags: Options) -> Callable[[Options], Outcome]:
    """Return the kind of run that the command line asks for. Raises UsageError if it asks for two."""
    if flags_on_command_line("setup_directory", "observe", "prefix", "cues", *SERVER_PARAMETERS):
        refuse_if_typed("only applies to a cluster that raftd-bench starts itself", *_LOCAL_ONLY)
        return over_ssh if flags["setup_directory"] else observed
    if not flags_on_command_line("wanted", *_LOCAL_ONLY) and has_configured_cluster():
        return observed
    return local
