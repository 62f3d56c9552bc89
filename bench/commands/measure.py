"""`raftd-bench measure`: a full report on a running cluster, or on a temporary one."""

import tempfile
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any, Unpack, cast

import click
import trio

from bench import config
from bench.clusters.booting import fail_at_first_exit
from bench.clusters.cluster_under_test import ClusterFailed
from bench.clusters.local import local_cluster
from bench.clusters.scratch import own_directory
from bench.flags import VALUE_SIZE, FiniteRange, directory_option, duration, first_error
from bench.generator.credentials import Credentials
from bench.generator.endpoint_check import NoServer
from bench.generator.processes import LoadFailed
from bench.generator.workload import PROTOCOLS, Protocol, Workload
from bench.live.conditions import described
from bench.live.measurement import Failovers, OnTrial, measure_cluster
from bench.live.observation import observe
from bench.live.options import (
    BY_SIGNAL,
    SSH_OPTIONS,
    FaultChoice,
    LiveOptions,
    flags_on_command_line,
    forwarded_flags,
    is_started_over_ssh,
    operator_of,
    refuse_if_typed,
    selected_signal_faults,
)
from bench.live.over_ssh import Order, run_over_ssh
from bench.model.measure import MeasureDocument, MeasureFlags
from bench.results.caveats import failure_of
from bench.results.document import (
    check_writable,
    heading,
    in_current_form,
    now,
    shown_afterwards,
    write_document,
    write_result,
)
from bench.results.measure_page import page
from bench.results.measure_runs import min_rate_checks, unexpected_errors
from bench.results.measure_summary import summary
from bench.server_options import PREFIX_OPTION, SERVER_PARAMETERS, SERVERS, find_cluster
from bench.signals import at_signal
from bench.trials.faults import SIGNAL_FAULTS
from bench.trials.series import run_trials
from bench.trials.trial import failover_run
from clientctl.cli.options import Quantity, combined
from clientctl.cli.output.paths import OutputPath
from clientctl.files.output_file import names_standard_output
from clientctl.tools.members.cluster_status import ClusterStatus


class _Options(LiveOptions):
    local: bool
    directory: Path | None
    tls: bool
    protocol: Protocol | None
    p99_ms: float
    min_rate: float | None
    seconds: float
    value_size: int
    failover: bool
    wanted: str | None


def _output_option(name: str, help_text: str) -> Callable[[Any], Any]:
    help_text = (
        f"{help_text} Default: raftd-report-TIME.{name}, unless the other format goes to standard output."
    )
    return click.option(
        f"--{name}", f"{name}_path", type=OutputPath(), callback=check_writable, help=help_text
    )


@click.command()
@click.option(
    "--local",
    is_flag=True,
    help="Measure a temporary cluster of three nodes and a proxy on this machine, including its failovers.",
)
@directory_option(
    "--data-dir", "directory", "With --local: where to put its data. Default: the temporary directory."
)
@click.option("--tls", is_flag=True, help="With --local: use mutual TLS.")
@combined(*SERVERS, PREFIX_OPTION)
@click.option(
    "--p99",
    "p99_ms",
    type=Quantity("ms", FiniteRange(0, 1000 * config.OPERATION_TIMEOUT_S, min_open=True)),
    default=config.MEASURE_P99_MS,
    show_default=True,
    help="The bound on the latency of 99 % of the operations. It chooses the number of clients for the "
    "throughput, and --min-rate checks it. A number without a unit is in milliseconds.",
)
@click.option(
    "--min-rate",
    type=FiniteRange(1, config.RATE_MAX),
    metavar="N",
    help="Also offer N puts per second on schedule. Exit with status 1 unless the cluster keeps up, the p99 "
    "is within --p99, and no put fails.",
)
@click.option(
    "--protocol",
    type=click.Choice(PROTOCOLS),
    help="As for `put`. Default: session, or etcd for an etcd cluster.",
)
@click.option(
    "--seconds",
    "--duration",
    type=duration(0, config.SECONDS_MAX, min_open=True),
    default=config.MEASURE_STEP_S,
    show_default=True,
    help="Duration of each short step. A lower value also shortens the other runs, such as the "
    f"{config.MEASURE_LONG_S:g} s that measure the throughput.",
)
@click.option("--value-size", type=VALUE_SIZE, default=256, show_default=True, help="Size of each value.")
@click.option("--failover", is_flag=True, help="Also measure a failover, which you cause when prompted.")
@click.option(
    "--fault",
    "wanted",
    type=FaultChoice(BY_SIGNAL),
    help="Cause this fault, and measure the failovers. Needs --dir or --local. --local implies kill.",
)
@click.option(
    "--trials",
    type=click.IntRange(1, config.TRIALS_MAX),
    help=f"Failovers of each kind. Default: 1 if you cause them, {config.OVER_SSH_TRIALS} over SSH, and "
    f"{config.MEASURE_LOCAL_TRIALS} with --local.",
)
@SSH_OPTIONS
@_output_option("json", "Write all figures as JSON.")
@_output_option("html", "Write the report as a single HTML page.")
def measure(json_path: Path | None, html_path: Path | None, **flags: Unpack[_Options]) -> None:
    """Report latency, throughput and failover time, in about two minutes.

    The throughput is that of a long run, with about as many clients as keep the p99 within --p99. The command
    writes under a new prefix, which it deletes afterwards, and stops before the cluster runs low on space.

    It exits with status 1 if operations fail, other than during a failover, or if --min-rate fails.
    """
    is_piped = any(path and names_standard_output(path) for path in (json_path, html_path))
    if not is_piped:
        stem = f"raftd-report-{datetime.now():%Y%m%d-%H%M%S}"
        context = click.get_current_context()
        json_path = json_path or check_writable(context, None, Path(f"{stem}.json"))
        html_path = html_path or check_writable(context, None, Path(f"{stem}.html"))
    _check_combination(flags)
    document = _measure_over_ssh(flags) if flags["setup_directory"] else _measure_here(flags)
    is_partial = document["interrupted"]
    summary_afterwards = shown_afterwards(
        f"\n{summary(document)}", html_path, json_path, is_partial=is_partial
    )
    with nullcontext() if is_started_over_ssh() else summary_afterwards:
        if json_path is not None:
            write_document(json_path, document)
        if html_path is not None:
            write_result(html_path, page(document).encode())
    if not is_piped and not is_partial:
        with suppress(BrokenPipeError):
            click.echo(f"\nWrote {html_path} and {json_path}.")
    if not is_started_over_ssh() and (failure := _failure_reason(document, flags["min_rate"])):
        raise click.ClickException(failure)


def _check_combination(flags: _Options) -> None:
    if flags["local"]:
        conflicting_parameters = ("setup_directory", "failover", "yes", "cues", *SERVER_PARAMETERS)
        refuse_if_typed(
            "cannot be used with --local, which starts its own cluster and kills its leader",
            *conflicting_parameters,
        )
        return
    refuse_if_typed("needs --local", "directory", "tls")
    if flags["setup_directory"]:
        refuse_if_typed(
            "cannot be used with --dir, which uses the client machine's settings", *SERVER_PARAMETERS
        )
    else:
        refuse_if_typed("needs --dir, the directory of `clientctl setup`", "yes")
        refuse_if_typed("needs --dir or --local; to cause the fault yourself, use --failover", "wanted")


def _failure_reason(document: MeasureDocument, min_rate: float | None) -> str | None:
    """Return why the command exits with status 1, if it does."""
    if document["problems"]:
        return "writes were lost or applied twice"
    if document["failure"]:
        return document["failure"]
    if run := document["min_rate"]:
        checks = min_rate_checks(run, document["flags"]["p99_ms"])
        if failed_checks := [check.text for check in checks if not check.passed]:
            return f"--min-rate {min_rate:.10g} failed: {'; '.join(failed_checks)}"
    elif min_rate is not None and document["interrupted"]:
        return "--min-rate was not checked, because the run ended early"
    elif min_rate is not None:
        return (
            "--min-rate was not checked; upgrade the client machine to this release with `clientctl deliver`"
        )
    return failure_of(unexpected_errors(document))


def _measure_over_ssh(flags: _Options) -> MeasureDocument:
    assert flags["setup_directory"] is not None
    arguments = [
        "measure",
        *forwarded_flags(flags, "protocol", "p99_ms", "min_rate", "seconds", "value_size"),
        *flags_on_command_line("failover"),
    ]
    if not flags["wanted"]:
        arguments += forwarded_flags(flags, "trials")
    faults = selected_signal_faults(flags["wanted"])
    trials = flags["trials"] or config.OVER_SSH_TRIALS
    order = Order(flags["setup_directory"], arguments, flags["prefix"], faults, trials, flags["yes"])
    return cast(MeasureDocument, in_current_form(run_over_ssh(order), "the client machine's result"))


def _measure_here(flags: _Options) -> MeasureDocument:
    """Return the document. Raises ClickException if nothing was measured."""
    endpoints, credentials = ((), Credentials()) if flags["local"] else find_cluster(flags)
    workload = Workload(
        "put",
        endpoints,
        protocol=flags["protocol"] or "session",
        seconds=flags["seconds"],
        warmup_s=min(config.MEASURE_WARMUP_S, flags["seconds"]),
        value_size=flags["value_size"],
        key_space=config.MEASURE_KEYS,
        **credentials._asdict(),
    )
    recorded_flags = MeasureFlags(
        endpoints=endpoints,
        seconds=flags["seconds"],
        value_size=workload.value_size,
        tls=bool(workload.tls) or flags["tls"],
        user=workload.user,
        protocol=workload.protocol,
        p99_ms=flags["p99_ms"],
        min_rate=flags["min_rate"],
        local=flags["local"],
    )
    document: MeasureDocument = {
        **heading("measure", recorded_flags, None),
        "interrupted": True,
        "failure": "",
        "cluster": described(ClusterStatus()),
        "runs": [],
        "throughput": {},
        "half_load": {},
        "min_rate": None,
        "faults": {},
        "problems": [],
        "machines": [],
    }
    try:
        trio.run(
            _measure_local_cluster if flags["local"] else _measure_running_cluster, workload, document, flags
        )
    except* (NoServer, LoadFailed, ClusterFailed) as failures:
        document["failure"] = first_error(failures)
    if not any(run["operations"] for run in document["runs"]):
        errors = [text for run in document["runs"] for text in run["errors"]]
        reason = errors[0] if errors else "interrupted"
        raise click.ClickException(document["failure"] or f"no operation succeeded: {reason}")
    problems = [problem for figures in document["faults"].values() for problem in figures["problems"]]
    return document | {"finished_at": now(), "problems": problems}


async def _measure_running_cluster(workload: Workload, document: MeasureDocument, flags: _Options) -> None:
    operator, faults = operator_of(flags["cues"])
    trials = flags["trials"] or 1

    async def observe_failovers(chosen_workload: Workload, on_trial: OnTrial) -> None:
        steady = replace(chosen_workload, rate=config.FAILOVER_RATE, value_size=config.FAILOVER_VALUE_BYTES)
        await observe(steady, operator, faults, trials, on_trial)

    failovers = Failovers(observe_failovers, trials) if flags["failover"] or flags["cues"] else None
    await measure_cluster(
        workload, document, failovers, prefix=flags["prefix"], may_switch_protocol=not flags["protocol"]
    )


async def _measure_local_cluster(workload: Workload, document: MeasureDocument, flags: _Options) -> None:
    click.echo("Starting a temporary cluster of three nodes and a proxy.", err=True)
    base = flags["directory"] or Path(tempfile.gettempdir())
    trials = flags["trials"] or config.MEASURE_LOCAL_TRIALS
    # A signal during the start is remembered. It ends the measurement, after which all is cleaned up.
    with at_signal(lambda: None), own_directory(base, "measure") as directory:
        async with local_cluster(directory, tls=flags["tls"]) as cluster, trio.open_nursery() as nursery:
            exit_watch_scope = trio.CancelScope()

            async def watch_exits() -> None:
                with exit_watch_scope:
                    await fail_at_first_exit(cluster)

            async def fail_leaders(chosen_workload: Workload, on_trial: OnTrial) -> None:
                exit_watch_scope.cancel()
                for name in selected_signal_faults(flags["wanted"] or "kill"):
                    fault = SIGNAL_FAULTS[name]
                    async with failover_run(
                        cluster, fault, protocol=chosen_workload.protocol, with_logs=True
                    ) as run:
                        await run_trials({name: run}, trials, on_trial)

            nursery.start_soon(watch_exits)
            workload = replace(workload, endpoints=cluster.endpoints, tls=cluster.record.tls)
            document["flags"]["endpoints"] = workload.endpoints
            failovers = Failovers(fail_leaders, trials)
            await measure_cluster(
                workload, document, failovers, prefix=flags["prefix"], may_switch_protocol=False
            )
            exit_watch_scope.cancel()
