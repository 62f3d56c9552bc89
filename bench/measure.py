"""`bench measure`: the whole report on a running cluster."""

import os
import sys
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Unpack, cast

import click
import trio

from bench import config
from bench.clusters.cluster_under_test import ClusterFailed
from bench.flags import VALUE_SIZE, duration, first_error
from bench.generator.connections import NoServer
from bench.generator.figures import load_figures
from bench.generator.preload import fill
from bench.generator.processes import LoadFailed, generate
from bench.generator.progress import StepProgress
from bench.generator.workload import PROTOCOLS, Operation, Protocol, Workload
from bench.live.conditions import described, machines, take_reading
from bench.live.leaders import check_survives_failure
from bench.live.observation import Observation
from bench.live.options import (
    OVER_SSH,
    SSH_OPTIONS,
    FaultChoice,
    LiveOptions,
    faults_over_ssh,
    given,
    operator_of,
    passed_on,
    refuse,
)
from bench.live.over_ssh import Order, run_over_ssh
from bench.live.space import check_space, writes_allowed
from bench.live.workspace import announce_and_probe, choose_prefix, in_workspace
from bench.model.measure import MeasureDocument, MeasureFlags
from bench.results.document import (
    check_writable,
    heading,
    now,
    shown_afterwards,
    write_document,
    write_result,
)
from bench.results.measure_page import page
from bench.results.measure_summary import summary
from bench.server_options import PREFIX_OPTION, SERVER_PARAMETERS, SERVERS, find_cluster
from bench.tables import counted
from bench.trials.outages import failover_figures, report_trial
from bench.trials.trial import Trial
from clientctl.cli.options import combined
from clientctl.cli.output.paths import OutputPath
from clientctl.files.output_file import names_standard_output
from clientctl.tools.members.survey import Survey

_OPERATIONS: tuple[Operation, ...] = ("put", "get")


class _Options(LiveOptions):
    protocol: Protocol | None
    seconds: float
    value_size: int
    failover: bool


def _output_option(name: str, about: str) -> Callable[[Any], Any]:
    about = f"{about} Default: raftd-report-TIME.{name}, unless the other goes to standard output."
    return click.option(f"--{name}", f"{name}_path", type=OutputPath(), callback=check_writable, help=about)


@click.command()
@combined(*SERVERS, PREFIX_OPTION)
@click.option(
    "--protocol", type=click.Choice(PROTOCOLS), help="As for `put`. Default: session, or etcd for an etcd."
)
@click.option(
    "--seconds",
    "--duration",
    type=duration(0, config.SECONDS_MAX, min_open=True),
    default=config.MEASURE_STEP_S,
    show_default=True,
    help="Duration of each step.",
)
@click.option("--value-size", type=VALUE_SIZE, default=256, show_default=True, help="Size of each value.")
@click.option(
    "--failover", is_flag=True, help="Also measure a failover, which you cause when you are asked to."
)
@click.option(
    "--fault",
    "wanted",
    type=FaultChoice(OVER_SSH),
    help="Also measure failovers, and cause them; needs --dir.",
)
@click.option(
    "--trials",
    type=click.IntRange(1, config.TRIALS_MAX),
    help="Failovers of each kind. Default: 1, or 3 with --fault.",
)
@SSH_OPTIONS
@_output_option("json", "Write all figures as JSON.")
@_output_option("html", "Write the report as one page.")
def measure(
    wanted: str | None, json_path: Path | None, html_path: Path | None, **flags: Unpack[_Options]
) -> None:
    """Write a report on latency, throughput and failover. It takes about two minutes.

    It measures the latency of puts and gets at a light load, and their throughput as clients are added. It
    works below a fresh prefix, which it deletes afterwards, and stops before space runs short.
    """
    is_piped = any(path and names_standard_output(path) for path in (json_path, html_path))
    if not is_piped:
        stem, context = f"raftd-report-{datetime.now():%Y%m%d-%H%M%S}", click.get_current_context()
        json_path = json_path or check_writable(context, None, Path(f"{stem}.json"))
        html_path = html_path or check_writable(context, None, Path(f"{stem}.html"))
    if flags["setup_directory"] is None:
        refuse("needs --dir, the directory of `clientctl setup`; or give --failover", "wanted", "yes")
        document = _measure_here(flags)
    else:
        refuse("does not go with --dir, which takes the client machine's settings", *SERVER_PARAMETERS)
        arguments = ["measure", *passed_on(flags, "protocol", "seconds", "value_size"), *given("failover")]
        arguments += [] if wanted else passed_on(flags, "trials")
        faults, trials = faults_over_ssh(wanted), flags["trials"] or config.OVER_SSH_TRIALS
        order = Order(flags["setup_directory"], arguments, flags["prefix"], faults, trials, flags["yes"])
        document = cast(MeasureDocument, run_over_ssh(order))
    is_partial = document["interrupted"]
    shown = shown_afterwards(f"\n{summary(document)}", html_path, json_path, is_partial=is_partial)
    with nullcontext() if given("cues") else shown:
        if json_path is not None:
            write_document(json_path, document)
        if html_path is not None:
            write_result(html_path, page(document).encode())
    if not is_piped and not is_partial:
        with suppress(BrokenPipeError):
            click.echo(f"\nWrote {html_path} and {json_path}.")
    if document["failure"] or document["problems"]:
        sys.exit(1)


def _measure_here(flags: _Options) -> MeasureDocument:
    """Return the document. Raises ClickException if nothing was measured."""
    endpoints, credentials = find_cluster(flags)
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
    recorded = MeasureFlags(
        endpoints=endpoints,
        seconds=flags["seconds"],
        value_size=workload.value_size,
        tls=bool(workload.tls),
        user=workload.user,
        protocol=workload.protocol,
    )
    document: MeasureDocument = {
        **heading("measure", recorded, None),
        "interrupted": True,
        "failure": "",
        "cluster": described(Survey()),
        "runs": [],
        "faults": {},
        "problems": [],
        "machines": [],
    }
    try:
        trio.run(_Measurement(document, flags).run, workload)
    except* (NoServer, LoadFailed, ClusterFailed) as failures:
        document["failure"] = first_error(failures)
    if not any(run["operations"] for run in document["runs"]):
        errors = [text for run in document["runs"] for text in run["errors"]]
        raise click.ClickException(
            document["failure"] or f"no operation has succeeded: {[*errors, 'interrupted'][0]}"
        )
    problems = [problem for its in document["faults"].values() for problem in its["problems"]]
    return document | {"finished_at": now(), "problems": problems}


class _Measurement:
    """Adds each result to `document` as soon as it has it."""

    def __init__(self, document: MeasureDocument, flags: _Options) -> None:
        self._document = document
        self._flags = flags
        self._has_failovers = flags["failover"] or bool(flags["cues"])
        self._trials: dict[str, list[Trial]] = {}

    async def run(self, workload: Workload) -> None:
        """Raises NoServer, LoadFailed or ClusterFailed."""
        workload = await choose_prefix(workload, self._flags["prefix"])
        workload = await announce_and_probe(workload, may_switch_protocol=self._flags["protocol"] is None)
        self._document["flags"]["protocol"] = workload.protocol
        if self._has_failovers:
            await check_survives_failure(workload)
        await in_workspace(workload, partial(self._all_steps, workload))

    async def _all_steps(self, workload: Workload) -> None:
        before = await take_reading(workload)
        self._document["cluster"] = described(before.survey)
        await self._loads(workload)
        self._document["machines"] = machines(before, await take_reading(workload))
        if self._has_failovers:
            await self._failovers(workload)
        self._document["interrupted"] = False

    async def _loads(self, workload: Workload) -> None:
        assert workload.seconds is not None
        steps = _steps(workload)
        allowed = await writes_allowed(workload)
        check_space(2 * workload.key_space, allowed, "lower --value-size")
        await fill(workload)
        # The last share is for the failovers.
        share = (allowed - workload.key_space) // (1 + sum(step.operation == "put" for step, _ in steps))
        step_s = workload.warmup_s + workload.seconds + config.COMPARE_RUN_EXTRA_S
        progress = StepProgress(step_s * len(steps))
        try:
            for step, processes in steps:
                load = f"{step.rate:g} per second" if step.rate else counted(step.clients, "client")
                progress.step(f"{step.operation}, {load}", step_s)
                step = replace(step, writes_max=share)
                result = await generate(step, processes, sample=lambda: None, on_interval=progress.take)
                self._document["runs"].append(
                    {
                        "operation": step.operation,
                        "clients": step.clients,
                        "rate": step.rate,
                        **load_figures(result),
                    }
                )
        finally:
            progress.close()

    async def _failovers(self, workload: Workload) -> None:
        operator, faults = operator_of(self._flags["cues"])
        trials = self._flags["trials"] or 1

        def on_trial(fault: str, trial: Trial) -> None:
            report_trial(fault, trial, trials)
            self._trials.setdefault(fault, []).append(trial)
            self._document["faults"][fault] = failover_figures(self._trials[fault])

        steady = replace(workload, rate=config.FAILOVER_RATE, value_size=config.FAILOVER_VALUE_BYTES)
        await Observation(steady, operator, on_trial).run(faults, trials)


def _steps(workload: Workload) -> list[tuple[Workload, int]]:
    """Return each load, with the number of processes that generate it."""
    light = replace(workload, rate=config.MEASURE_LIGHT_RATE, clients=config.COMPARE_OPEN_CLIENTS)
    steps = [(replace(light, operation=operation), 1) for operation in _OPERATIONS]
    cores = min(len(os.sched_getaffinity(0)), config.MEASURE_PROCESSES_MAX)
    for operation in _OPERATIONS:
        for clients in config.MEASURE_CLIENTS:
            processes = max(1, min(cores, clients // config.MEASURE_CLIENTS_PER_PROCESS))
            steps.append((replace(workload, operation=operation, clients=clients), processes))
    return [(step.with_default_connections(processes), processes) for step, processes in steps]
