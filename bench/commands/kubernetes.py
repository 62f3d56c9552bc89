"""`bench kubernetes`: simulates and measures the load that a large Kubernetes cluster puts on its etcd."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Unpack

import click
import trio

from bench import config
from bench.flags import FiniteRange, duration, first_error
from bench.generator.endpoint_check import NoServer
from bench.generator.kubernetes import Simulation, Size
from bench.generator.recorder import Recording
from bench.generator.workload import Workload
from bench.live.workspace import announce_and_probe, choose_prefix, removed_afterwards
from bench.model.common import Percentile
from bench.model.load import KubernetesDocument, KubernetesFlags, KubernetesSize, Outcomes
from bench.results.caveats import errors_of, failure_of
from bench.results.document import heading, now, shown_afterwards, write_document
from bench.results.publish import JSON_OPTION
from bench.server_options import PREFIX_OPTION, SERVERS, ServerOptions, find_cluster
from bench.signals import stop_at_signal
from bench.statistics import summarize_ns
from bench.tables import aligned, number, wrapped
from clientctl.cli.options import combined
from raftd.shared.errors import Status


def _option(name: str, kind: Any, default: float, about: str) -> Callable[[Any], Any]:
    return click.option(f"--{name}", type=kind, default=default, show_default=True, help=about)


_SHOWN: tuple[Percentile, ...] = ("p50", "p99", "max")
_COUNT = click.IntRange(0, config.KEY_SPACE_MAX)


@click.command()
@combined(
    *SERVERS,
    PREFIX_OPTION,
    _option("nodes", _COUNT, 10_000, "Number of Kubernetes nodes. Each renews its lease every ten seconds."),
    _option("pods", _COUNT, 100_000, "Number of pods, of 2 KB each."),
    _option("changes", FiniteRange(0, config.RATE_MAX), 200.0, "Pods changed per second."),
    _option("watchers", _COUNT, 3, "Number of API servers, each of which watches everything."),
    _option("page", click.IntRange(1), 500, "Number of pods per page of a list request."),
    click.option(
        "--seconds",
        "--duration",
        type=duration(1, config.SECONDS_MAX),
        default=30.0,
        show_default=True,
        help="Duration of the run.",
    ),
    _option("timeout", duration(0, 3600, min_open=True), 10.0, "Timeout of one operation."),
)
@JSON_OPTION
def kubernetes(
    json_path: Path | None,
    prefix: str | None,
    timeout: float,
    nodes: int,
    pods: int,
    changes: float,
    watchers: int,
    page: int,
    seconds: float,
    **servers: Unpack[ServerOptions],
) -> None:
    """Simulate the load that a large Kubernetes cluster puts on raftd or etcd.

    Leases are renewed and pods are changed by transactions, everything is watched, and all pods are listed in
    pages. Changes are sent on schedule, regardless of replies. The command writes under a new prefix, which
    it deletes afterwards.
    """
    endpoints, credentials = find_cluster(servers)
    size = KubernetesSize(
        nodes=nodes, pods=pods, changes=changes, watchers=watchers, page=page, seconds=seconds
    )
    flags: KubernetesFlags = {**size, "endpoints": endpoints, "timeout": timeout, "user": credentials.user}
    head = heading("kubernetes", flags, None)
    workload = Workload("put", endpoints, "etcd", seconds=seconds, timeout_s=timeout, **credentials._asdict())
    failure = None
    try:
        workload = trio.run(choose_prefix, workload, prefix)
        simulation = Simulation(
            endpoints, credentials, Size(**size), timeout, workload.prefix.removesuffix("/")
        )
        load_s = trio.run(_run, simulation, workload)
    except* (Status, OSError, NoServer) as failures:
        failure = first_error(failures)
    if failure is not None:
        raise click.ClickException(failure)
    figures = {name: _figures(recording) for name, recording in simulation.recordings.items()}
    document: KubernetesDocument = {
        **head,
        "finished_at": now(),
        "interrupted": simulation.stop.is_set(),
        "load_s": load_s,
        "operations": figures,
    }
    is_partial = document["interrupted"]
    with shown_afterwards(_table(figures) + "\nended early" * is_partial, json_path, is_partial=is_partial):
        if json_path is not None:
            write_document(json_path, document)
    if failure := failure_of(errors_of(figures.values())):
        raise click.ClickException(failure)


async def _run(simulation: Simulation, workload: Workload) -> float:
    """Preload the objects and run the simulation. Return how long the preloading took."""
    await announce_and_probe(workload)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_at_signal, simulation.stop)
        async with removed_afterwards(workload), simulation.connected():
            click.echo("writing all objects first", err=True)
            began = trio.current_time()
            await simulation.fill()
            if simulation.stop.is_set():
                raise NoServer("interrupted while writing the objects")
            load_s = trio.current_time() - began
            await simulation.run()
        nursery.cancel_scope.cancel()
    return load_s


def _figures(recording: Recording) -> Outcomes:
    return {
        "operations": len(recording),
        "latency_ms": summarize_ns(recording.latencies()),
        "errors": dict(recording.errors.most_common()),
    }


def _table(figures: dict[str, Outcomes]) -> str:
    rows = [
        (
            name,
            f"{outcomes['operations']:,}",
            *(number(outcomes["latency_ms"][figure]) for figure in _SHOWN),
            f"{sum(outcomes['errors'].values()):,}",
        )
        for name, outcomes in figures.items()
    ]
    errors = {text for outcomes in figures.values() for text in outcomes["errors"]}
    return "\n".join(
        [
            aligned(("latency in ms", "count", "p50", "p99", "max", "failed"), rows),
            *(wrapped([text]) for text in sorted(errors)),
        ]
    )
