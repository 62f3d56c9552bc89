"""`bench kubernetes`: simulates and measures the load that a large Kubernetes cluster puts on its etcd."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Unpack

import click
import trio

from bench import config
from bench.flags import FiniteRange, duration, first_error
from bench.generator.kubernetes import Simulation, Size
from bench.generator.recorder import Recording
from bench.model.common import Percentile
from bench.model.load import KubernetesDocument, KubernetesFlags, KubernetesSize, Outcomes
from bench.results.document import heading, write_document
from bench.results.publish import JSON_OPTION
from bench.server_options import SERVERS, ServerOptions, find_cluster
from bench.statistics import summarize_ns
from bench.tables import aligned, number
from clientctl.cli.options import combined
from raftd.shared.errors import Status


def _option(name: str, kind: Any, default: float, about: str) -> Callable[[Any], Any]:
    return click.option(f"--{name}", type=kind, default=default, show_default=True, help=about)


_SHOWN: tuple[Percentile, ...] = ("p50", "p99", "max")
_COUNT = click.IntRange(0, config.KEY_SPACE_MAX)


@click.command()
@combined(
    *SERVERS,
    _option("nodes", _COUNT, 10_000, "Each renews its lease every ten seconds."),
    _option("pods", _COUNT, 100_000, "Pods, of 2 KB each."),
    _option("changes", FiniteRange(0, config.RATE_MAX), 200.0, "Pods changed per second."),
    _option("watchers", _COUNT, 3, "API servers, each of which watches everything."),
    _option("page", click.IntRange(1), 500, "Pods in one page of a list."),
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
    timeout: float,
    nodes: int,
    pods: int,
    changes: float,
    watchers: int,
    page: int,
    seconds: float,
    **servers: Unpack[ServerOptions],
) -> None:
    """Put the load of a large Kubernetes cluster's API servers on raftd or etcd.

    Leases are renewed and pods are changed by transactions, everything is watched, and all pods are listed in
    pages. Changes are sent on schedule, regardless of replies.
    """
    endpoints, credentials = find_cluster(servers)
    size = KubernetesSize(
        nodes=nodes, pods=pods, changes=changes, watchers=watchers, page=page, seconds=seconds
    )
    simulation = Simulation(endpoints, credentials, Size(**size), timeout)
    click.echo(f"Loading {', '.join(endpoints)}", err=True)
    failure = None
    try:
        load_s = trio.run(_run, simulation)
    except* (Status, OSError) as failures:
        failure = first_error(failures)
    if failure is not None:
        raise click.ClickException(failure)
    figures = {name: _figures(recording) for name, recording in simulation.recordings.items()}
    click.echo(_table(figures), err=str(json_path) == "-")
    if json_path is not None:
        flags: KubernetesFlags = {
            **size,
            "endpoints": endpoints,
            "timeout": timeout,
            "user": credentials.user,
        }
        document: KubernetesDocument = {
            **heading("kubernetes", flags, None),
            "load_s": load_s,
            "operations": figures,
        }
        write_document(json_path, document)


async def _run(simulation: Simulation) -> float:
    """Preload the objects and run the simulation. Return how long the preloading took."""
    async with simulation.connected():
        click.echo("writing all objects first", err=True)
        began = trio.current_time()
        await simulation.fill()
        load_s = trio.current_time() - began
        await simulation.run()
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
            f"{its['operations']:,}",
            *(number(its["latency_ms"][figure]) for figure in _SHOWN),
            f"{sum(its['errors'].values()):,}",
        )
        for name, its in figures.items()
    ]
    errors = {text for its in figures.values() for text in its["errors"]}
    return "\n".join(
        [aligned(("latency in ms", "count", "p50", "p99", "max", "failed"), rows), *sorted(errors)]
    )
