"""`bench put`, `get`, `mixed` and `watch`: generate load on running servers, and measure it."""

import math
import secrets
import tempfile
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Unpack

import click
import trio

from bench import config
from bench.clusters.disk_latency import DiskFigures, DiskRefused, measure
from bench.config import LOOPBACK
from bench.flags import VALUE_SIZE, FiniteRange, directory_option, duration, first_error
from bench.generator.endpoint_check import NoServer
from bench.generator.preload import fill
from bench.generator.processes import LoadFailed, LoadResult, generate
from bench.generator.progress import Progress
from bench.generator.recorder import Interval
from bench.generator.watchers import HEADER
from bench.generator.workload import (
    CONSISTENCIES,
    DISTRIBUTIONS,
    PROTOCOLS,
    Consistency,
    Distribution,
    Operation,
    Protocol,
    Workload,
    clients_for_rate,
)
from bench.live.conditions import described, take_reading
from bench.live.space import check_space, writes_allowed
from bench.live.workspace import (
    announce_and_probe,
    below_fresh_prefix,
    how_to_delete,
    own_prefix,
    removed_afterwards,
)
from bench.model.cluster import Cluster
from bench.results.caveats import errors_of, failure_of
from bench.results.document import load_document, shown_afterwards, write_document
from bench.results.host import host
from bench.results.load_summary import summary
from bench.results.plots import plot_load
from bench.results.publish import JSON_OPTION, PLOT_OPTION
from bench.server_options import PREFIX_OPTION, SERVERS, ServerOptions, find_cluster
from bench.signals import stop_at_signal
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.cli.options import combined

TOTAL = click.option(
    "--total",
    type=click.IntRange(1, config.OPERATIONS_MAX),
    help="Number of operations after the warm-up, instead of --seconds.",
)
DISTRIBUTION = click.option(
    "--distribution", type=click.Choice(DISTRIBUTIONS), default="uniform", show_default=True
)
OPTIONS = (
    *SERVERS,
    PREFIX_OPTION,
    click.option(
        "--protocol",
        type=click.Choice(PROTOCOLS),
        default="session",
        show_default=True,
        help="session is raftd's stream, with batching and exactly-once writes. etcd uses etcd's plain "
        "calls. grpcio makes the same calls through grpcio's blocking stubs, as stock Python clients "
        "do.",
    ),
    click.option(
        "--clients",
        type=click.IntRange(1, config.CLIENTS_MAX),
        help="Number of concurrent callers, each of which waits for its reply. Default: 1, or as many as "
        "--rate needs.",
    ),
    click.option(
        "--connections",
        type=click.IntRange(1, config.CONNECTIONS_MAX),
        help="Connections that the clients share. Default: one per process; with etcd's calls, one "
        "per process and endpoint.",
    ),
    click.option(
        "--processes",
        type=click.IntRange(1, config.PROCESSES_MAX),
        default=1,
        show_default=True,
        help="Number of generator processes. Each uses at most one core.",
    ),
    click.option(
        "--seconds",
        "--duration",
        type=duration(0, config.SECONDS_MAX, min_open=True),
        help="Duration of the run. Default: 10.",
    ),
    TOTAL,
    click.option(
        "--warmup",
        type=duration(0, config.SECONDS_MAX),
        default=1.0,
        show_default=True,
        help="Duration of the warm-up before the measurement.",
    ),
    click.option(
        "--rate",
        type=FiniteRange(0, config.RATE_MAX, min_open=True),
        help="Operations per second, sent on schedule regardless of replies. Default: a closed loop.",
    ),
    click.option("--value-size", type=VALUE_SIZE, default=256, show_default=True, help="Size of each value."),
    click.option(
        "--key-space",
        type=click.IntRange(1, config.KEY_SPACE_MAX),
        default=10_000,
        show_default=True,
        help="Number of distinct keys.",
    ),
    DISTRIBUTION,
    click.option(
        "--timeout",
        type=duration(0, 3600, min_open=True),
        default=config.OPERATION_TIMEOUT_S,
        show_default=True,
        help="Timeout of one operation.",
    ),
    click.option("--seed", type=int, default=1, show_default=True, help="Seed for keys and values."),
    directory_option(
        "--disk",
        "disk_directory",
        "Directory whose disk to measure. Default: the temporary directory, if a server runs on this "
        "machine.",
    ),
    JSON_OPTION,
    PLOT_OPTION,
)

READ_OPTIONS = (
    click.option(
        "--consistency",
        type=click.Choice(CONSISTENCIES),
        default="linearizable",
        show_default=True,
    ),
    click.option(
        "--fill/--no-fill",
        default=True,
        show_default=True,
        help="Preload the keys, unless they all exist with values of that size.",
    ),
)


class _Options(ServerOptions):
    """The values of the options that all four commands have."""

    prefix: str | None
    protocol: Protocol
    clients: int | None
    connections: int | None
    processes: int
    seconds: float | None
    warmup: float
    rate: float | None
    value_size: int
    key_space: int
    timeout: float
    seed: int
    disk_directory: Path | None
    json_path: Path | None
    plot_path: Path | None


@click.command()
@combined(*OPTIONS)
def put(total: int | None, distribution: Distribution, **flags: Unpack[_Options]) -> None:
    """Write keys, and measure throughput and latency."""
    _run_and_report(
        replace(_build_workload("put", flags, total), distribution=distribution), flags, fill_keys=False
    )


@click.command()
@combined(*OPTIONS, *READ_OPTIONS)
def get(
    total: int | None,
    distribution: Distribution,
    consistency: Consistency,
    fill: bool,
    **flags: Unpack[_Options],
) -> None:
    """Read keys, and measure throughput and latency."""
    workload = replace(
        _build_workload("get", flags, total), distribution=distribution, consistency=consistency
    )
    _run_and_report(workload, flags, fill_keys=fill)


@click.command()
@combined(
    *OPTIONS,
    *READ_OPTIONS,
    click.option(
        "--read-ratio",
        type=FiniteRange(0, 1),
        default=0.5,
        show_default=True,
        help="Fraction of operations that are reads (YCSB: A 0.5, B 0.95, C 1).",
    ),
)
def mixed(
    read_ratio: float,
    total: int | None,
    distribution: Distribution,
    consistency: Consistency,
    fill: bool,
    **flags: Unpack[_Options],
) -> None:
    """Read and write keys, and measure throughput and latency."""
    workload = replace(
        _build_workload("mixed", flags, total), distribution=distribution, consistency=consistency
    )
    _run_and_report(replace(workload, read_ratio=read_ratio), flags, fill_keys=fill)


@click.command()
@combined(*(option for option in OPTIONS if option not in (TOTAL, DISTRIBUTION)))
def watch(**flags: Unpack[_Options]) -> None:
    """Measure how fast one writer's events reach watchers.

    --clients is the number of watchers, 1 by default, and --rate is the writer's rate, 50 by default. An
    operation is one event delivered to one watcher. A lost, duplicated or reordered event is an error.
    """
    if flags["value_size"] < HEADER.size:
        raise click.UsageError(f"--value-size must be at least {HEADER.size} for a watch")
    flags["rate"] = flags["rate"] or 50.0
    _run_and_report(
        replace(_build_workload("watch", flags, total=None), token=secrets.token_hex(4)),
        flags,
        fill_keys=False,
    )


def _build_workload(operation: Operation, flags: _Options, total: int | None) -> Workload:
    """Fill in the defaults that depend on other options. Raises UsageError."""
    rate, seconds, processes = flags["rate"], flags["seconds"], flags["processes"]
    connections = flags["connections"] or processes
    clients = flags["clients"]
    if clients is None:
        clients = 1
        if rate and operation != "watch":
            clients = clients_for_rate(rate, flags["timeout"], connections)
    if seconds is not None and total is not None:
        raise click.UsageError("--seconds and --total cannot be used together")
    if processes > clients:
        raise click.UsageError(f"--processes {processes} is more than --clients {clients}")
    if total is not None and total < processes:
        raise click.UsageError(f"--total {total} is less than --processes {processes}")
    if seconds is None and total is None:
        seconds = 10.0
    if rate is not None and seconds is not None and rate * seconds < 1:
        raise click.UsageError(f"at --rate {rate:g} no operation would be sent within {seconds:g} s")
    if not processes <= connections <= clients:
        raise click.UsageError(
            f"--connections {connections} is not between --processes {processes} and --clients {clients}"
        )
    endpoints, credentials = find_cluster(flags)
    workload = Workload(
        operation,
        endpoints,
        protocol=flags["protocol"],
        clients=clients,
        connections=connections,
        seconds=seconds,
        total=total,
        rate=rate,
        value_size=flags["value_size"],
        key_space=flags["key_space"],
        warmup_s=flags["warmup"],
        timeout_s=flags["timeout"],
        seed=flags["seed"],
        **credentials._asdict(),
    )
    return workload if flags["connections"] else workload.with_default_connections(processes)


def _run_and_report(workload: Workload, flags: _Options, *, fill_keys: bool) -> None:
    processes, json_path, plot_path = flags["processes"], flags["json_path"], flags["plot_path"]
    failure: str | None = None
    host_before = host()
    try:
        disk_figures = _disk_figures(flags["disk_directory"], workload.endpoints)
        prefix = trio.run(own_prefix, workload) if flags["prefix"] is None else flags["prefix"]
        if prefix is not None:
            workload = below_fresh_prefix(replace(workload, prefix=prefix))
        result, cluster = trio.run(_measure, workload, processes, fill_keys)
    except* (NoServer, LoadFailed, DiskRefused) as failures:
        failure = first_error(failures)
    if failure is not None:
        raise click.ClickException(failure)
    document = load_document(workload, processes, result, disk_figures, cluster)
    document["host"] = host_before
    with shown_afterwards(summary(document), json_path, is_partial=document["interrupted"]):
        if json_path is not None:
            write_document(json_path, document)
        if plot_path is not None:
            plot_load(document, plot_path)
    if _keeps_keys(workload) and (fill_keys or workload.reads_share < 1):
        click.echo(f"The keys were kept. To delete them: {how_to_delete(workload)}", err=True)
    if not document["operations"]:
        when = " after the warm-up" if document["warmup_operations"] else ""
        raise click.ClickException(f"no operation succeeded{when}")
    if failure := failure_of(errors_of([document])):
        raise click.ClickException(failure)


def _keeps_keys(workload: Workload) -> bool:
    """True for a run without --prefix, whose keys later runs may read."""
    return workload.prefix == Workload.DEFAULT_PREFIX


def _disk_figures(directory: Path | None, endpoints: tuple[str, ...]) -> DiskFigures | None:
    if directory is None:
        if not any(parse_endpoint(endpoint).startswith(LOOPBACK) for endpoint in endpoints):
            return None
        directory = Path(tempfile.gettempdir())
    return measure(directory)


async def _measure(workload: Workload, processes: int, fill_keys: bool) -> tuple[LoadResult[None], Cluster]:
    """Check the endpoints, and run the load until it ends or a signal arrives. Return the samples, and a
    description of the cluster."""
    workload = await announce_and_probe(workload)
    endpoint_count = len(workload.endpoints)
    if workload.connections < endpoint_count:
        remedy = f"to use all of them, specify --connections {endpoint_count} and at least as many --clients"
        click.echo(f"Each connection uses one endpoint at a time; {remedy}.", err=True)
    cluster = described((await take_reading(workload)).status)
    allowed_writes = await writes_allowed(workload)
    if fill_keys:
        check_space(workload.key_space, allowed_writes, "lower --key-space")
        allowed_writes -= workload.key_space
    if workload.operation == "watch":
        assert workload.rate is not None
        assert workload.seconds is not None
        check_space(
            math.ceil(workload.rate * (workload.warmup_s + workload.seconds)), allowed_writes, "lower --rate"
        )
    elif workload.reads_share < 1:
        check_space(processes, allowed_writes, "lower --value-size")
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_at_signal, stop)
        async with nullcontext() if _keeps_keys(workload) else removed_afterwards(workload):
            if fill_keys:
                await _fill(workload, stop)
            result = await _generate(replace(workload, writes_max=allowed_writes), processes, stop)
        nursery.cancel_scope.cancel()
    return result, cluster


async def _generate(workload: Workload, processes: int, stop: trio.Event) -> LoadResult[None]:
    progress = Progress(
        f"{workload.operation}, {workload.clients} clients",
        seconds=None if workload.seconds is None else workload.seconds + workload.warmup_s,
        total=workload.total,
    )
    try:
        return await generate(
            workload, processes, sample=_sample_nothing, on_interval=progress.take, stop=stop
        )
    finally:
        progress.close()


async def _fill(workload: Workload, stop: trio.Event) -> None:
    """Preload the keys, and show the progress. Raises NoServer on failure, or if `stop` is set."""
    progress = Progress("writing the keys to read", total=workload.key_space)

    def on_batch(keys: int) -> None:
        if stop.is_set():
            raise NoServer("interrupted while writing the keys to read")
        progress.take(Interval(keys, 0, None))

    try:
        written_keys = await fill(workload, on_batch)
    finally:
        progress.close()
    if written_keys:
        click.echo(f"Wrote {written_keys:,} keys to read.", err=True)


def _sample_nothing() -> None:
    """Take no resource samples: the servers may be on other machines."""
