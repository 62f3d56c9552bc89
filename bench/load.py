"""`bench put`, `get`, `mixed` and `watch`: generate load on running servers, and measure it."""

import math
import secrets
import tempfile
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import trio

from bench import config
from bench.disk import DiskFigures, DiskRefused, measure
from bench.flags import VALUE_SIZE, FiniteRange, directory_option, duration, first_error
from bench.generator.connections import NoServer
from bench.generator.preload import fill
from bench.generator.processes import LoadFailed, LoadResult, generate
from bench.generator.recorder import Interval
from bench.generator.watchers import HEADER
from bench.generator.workload import CONSISTENCIES, DISTRIBUTIONS, PROTOCOLS, Operation, Workload
from bench.live.space import check_space, writes_allowed
from bench.live.workspace import announced, below_fresh_prefix, how_to_delete, removed_afterwards
from bench.results.caveats import load_caveats
from bench.results.document import load_document, write_document
from bench.results.plots import plot_load
from bench.results.progress import Progress
from bench.results.publish import JSON_OPTION, PLOT_OPTION
from bench.results.tables import number
from bench.server_options import PREFIX_OPTION, SERVERS, take_credentials
from bench.signals import stop_at_signal
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.cli.options import combined

LOOPBACK = ("127.", "localhost:", "[::1]:")


TOTAL = click.option(
    "--total",
    type=click.IntRange(1, config.OPERATIONS_MAX),
    help="Number of operations, not seconds.",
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
        help="session: our stream with batches and exactly-once writes. etcd: etcd's plain calls. "
        "grpcio: the same by grpcio's blocking stubs, as stock Python clients make them.",
    ),
    click.option(
        "--clients",
        type=click.IntRange(1, config.CLIENTS_MAX),
        help="Concurrent callers; each waits for its answer. Default: 1, or as many as --rate needs.",
    ),
    click.option(
        "--connections",
        type=click.IntRange(1, config.CONNECTIONS_MAX),
        help="Connections that the clients share. Default: one per process.",
    ),
    click.option(
        "--processes",
        type=click.IntRange(1, config.PROCESSES_MAX),
        default=1,
        show_default=True,
        help="Generator processes; one uses one core at most.",
    ),
    click.option(
        "--seconds",
        type=duration(0, config.SECONDS_MAX, min_open=True),
        help="Duration of the run. Default: 10.",
    ),
    TOTAL,
    click.option(
        "--warmup",
        type=duration(0, config.SECONDS_MAX),
        default=1.0,
        show_default=True,
        help="Duration of the load before the measurement.",
    ),
    click.option(
        "--rate",
        type=FiniteRange(0, config.RATE_MAX, min_open=True),
        help="Operations per second, sent on schedule regardless of replies. Default: a closed loop.",
    ),
    click.option("--value-size", type=VALUE_SIZE, default=256, show_default=True),
    click.option(
        "--key-space", type=click.IntRange(1, config.KEY_SPACE_MAX), default=10_000, show_default=True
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
        "Directory whose disk to measure. Default: the temporary one, if a server is on this machine.",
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


@click.command()
@combined(*OPTIONS)
def put(**flags: Any) -> None:
    """Write keys, and measure throughput and latency."""
    _run("put", fill_keys=False, **flags)


@click.command()
@combined(*OPTIONS, *READ_OPTIONS)
def get(fill: bool, **flags: Any) -> None:
    """Read keys, and measure throughput and latency."""
    _run("get", fill_keys=fill, **flags)


@click.command()
@combined(
    *OPTIONS,
    *READ_OPTIONS,
    click.option(
        "--read-ratio",
        type=FiniteRange(0, 1),
        default=0.5,
        show_default=True,
        help="Share of reads (YCSB: A 0.5, B 0.95, C 1).",
    ),
)
def mixed(fill: bool, **flags: Any) -> None:
    """Read and write keys, and measure throughput and latency."""
    _run("mixed", fill_keys=fill, **flags)


@click.command()
@combined(*(option for option in OPTIONS if option not in (TOTAL, DISTRIBUTION)))
def watch(rate: float | None, **flags: Any) -> None:
    """Watch keys that one writer puts, and measure how long each event takes to reach each watcher.

    --clients is the number of watchers, 1 by default, and --rate is the writer's rate, 50 by default. An
    operation is one event delivered to one watcher. A lost, duplicated or reordered event is an error.
    """
    if flags["value_size"] < HEADER.size:
        raise click.UsageError(f"--value-size must be at least {HEADER.size} for a watch")
    rate = 50.0 if rate is None else rate
    _run("watch", fill_keys=False, total=None, rate=rate, token=secrets.token_hex(4), **flags)


def _run(
    operation: Operation,
    *,
    fill_keys: bool,
    processes: int,
    seconds: float | None,
    total: int | None,
    connections: int | None,
    warmup: float,
    timeout: float,
    disk_directory: Path | None,
    json_path: Path | None,
    plot_path: Path | None,
    prefix: str | None,
    **flags: Any,
) -> None:
    rate: float | None = flags["rate"]
    if flags["clients"] is None:
        is_open_loop = rate is not None and operation != "watch"
        flags["clients"] = (
            _clients_for(flags["rate"], timeout, connections or processes) if is_open_loop else 1
        )
    clients: int = flags["clients"]
    if seconds is not None and total is not None:
        raise click.UsageError("--seconds and --total exclude each other")
    if processes > clients:
        raise click.UsageError(f"--processes {processes} is more than --clients {clients}")
    if total is not None and total < processes:
        raise click.UsageError(f"--total {total} is less than --processes {processes}")
    seconds = 10.0 if seconds is None and total is None else seconds
    if rate is not None and seconds is not None and rate * seconds < 1:
        raise click.UsageError(f"at --rate {rate:g} nothing is due within {seconds:g} s")
    connections = processes if connections is None else connections
    if not processes <= connections <= clients:
        raise click.UsageError(
            f"--connections {connections} is not between --processes {processes} and --clients {clients}"
        )
    credentials = take_credentials(flags)
    workload = Workload(
        operation=operation,
        **credentials._asdict(),
        connections=connections,
        seconds=seconds,
        total=total,
        warmup_s=warmup,
        timeout_s=timeout,
        **flags,
    )
    if prefix is not None:
        workload = below_fresh_prefix(replace(workload, prefix=prefix))
    _report(workload, processes, disk_directory, json_path, plot_path, fill_keys=fill_keys)


def _report(
    workload: Workload,
    processes: int,
    disk_directory: Path | None,
    json_path: Path | None,
    plot_path: Path | None,
    *,
    fill_keys: bool,
) -> None:
    failure: str | None = None
    try:
        figures = _disk_figures(disk_directory, workload.endpoints)
        result = trio.run(_measure, workload, processes, fill_keys)
    except* (NoServer, LoadFailed, DiskRefused) as failures:
        failure = first_error(failures)
    if failure is not None:
        raise click.ClickException(failure)
    document = load_document(workload, processes, result, figures)
    click.echo(summary(document), err=str(json_path) == "-")
    if _keeps_keys(workload) and (fill_keys or workload.reads_share < 1):
        click.echo(f"The keys stay. To delete them: {how_to_delete(workload.prefix)}", err=True)
    if json_path is not None:
        write_document(json_path, document)
    if plot_path is not None:
        plot_load(document, plot_path)
    if not document["operations"]:
        raise click.ClickException("no operation has succeeded")


def _keeps_keys(workload: Workload) -> bool:
    """True for a run without --prefix, whose keys later runs may read."""
    return workload.prefix == Workload.DEFAULT_PREFIX


def _clients_for(rate: float, timeout_s: float, connections: int) -> int:
    """Return enough clients to keep the rate even if every operation takes until its timeout."""
    return min(math.ceil(1.1 * rate * timeout_s), config.OPEN_LOOP_CLIENTS_MAX - connections) + connections


def _disk_figures(directory: Path | None, endpoints: tuple[str, ...]) -> DiskFigures | None:
    if directory is None:
        if not any(parse_endpoint(endpoint).startswith(LOOPBACK) for endpoint in endpoints):
            return None
        directory = Path(tempfile.gettempdir())
    return measure(directory)


async def _measure(workload: Workload, processes: int, fill_keys: bool) -> LoadResult[None]:
    """Check the endpoints, run the load, and return the merged samples. The first Ctrl-C ends the run
    early."""
    workload = await announced(workload)
    allowed = await writes_allowed(workload)
    if fill_keys:
        check_space(workload.key_space, allowed, "lower --key-space")
        allowed -= workload.key_space
    if workload.operation == "watch":
        assert workload.rate is not None
        assert workload.seconds is not None
        check_space(
            math.ceil(workload.rate * (workload.warmup_s + workload.seconds)), allowed, "lower --rate"
        )
    elif workload.reads_share < 1:
        check_space(processes, allowed, "lower --value-size")
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_at_signal, stop)
        async with nullcontext() if _keeps_keys(workload) else removed_afterwards(workload):
            if fill_keys:
                await _fill(workload, stop)
            result = await _generate(replace(workload, writes_max=allowed), processes, stop)
        nursery.cancel_scope.cancel()
    return result


async def _generate(workload: Workload, processes: int, stop: trio.Event) -> LoadResult[None]:
    progress = Progress(
        f"{workload.operation}, {workload.clients} clients",
        seconds=None if workload.seconds is None else workload.seconds + workload.warmup_s,
        total=workload.total,
    )
    try:
        return await generate(workload, processes, sample=_nothing, on_interval=progress.take, stop=stop)
    finally:
        progress.close()


async def _fill(workload: Workload, stop: trio.Event) -> None:
    """Raises NoServer, also if it is stopped."""
    progress = Progress("writing the keys to read", total=workload.key_space)

    def on_batch(keys: int) -> None:
        if stop.is_set():
            raise NoServer("interrupted while writing the keys to read")
        progress.take(Interval(keys, 0, None))

    try:
        written = await fill(workload, on_batch)
    finally:
        progress.close()
    if written:
        click.echo(f"Wrote {written:,} keys to read.", err=True)


def _nothing() -> None:
    """Take no resource samples: the servers may be on other machines."""


def summary(document: dict[str, Any]) -> str:
    """Format a load run's results for the terminal."""
    flags, latency = document["flags"], document["latency_ms"]
    loop = f"open loop at {flags['rate']:g}/s" if flags["rate"] else "closed loop"
    who = "watcher" if flags["operation"] == "watch" else "client"
    lines = [
        f"{flags['operation']} by {_counted(flags['clients'], who)} on "
        f"{_counted(flags['connections'], 'connection')} ({flags['protocol']}), {loop}, "
        f"{document['duration_s']:.2f} s" + (", ended early" if document["interrupted"] else ""),
        *(f"  {caveat}" for caveat in load_caveats(document)),
        f"  {document['ops_per_s']:,.1f} operations/s, {document['operations']:,} in all",
        f"  latency     {_latency_line(latency, document['operations'])}",
    ]
    if flags["rate"]:
        lines.append(f"  of service  {_latency_line(document['service_latency_ms'], document['operations'])}")
    for name, part in document.get("by_operation", {}).items():
        lines.append(f"  of {name:8} {_latency_line(part['latency_ms'], part['operations'])}")
    lines.append(f"  longest time without an answer: {document['longest_gap_ms']:.1f} ms")
    lines += [f"  {count:,} × {text}" for text, count in document["errors"].items()]
    if document["unsent"]:
        lines.append(f"  {document['unsent']:,} operations were due and never sent: all clients were waiting")
    if document["in_flight_at_end"]:
        lines.append(f"  {document['in_flight_at_end']:,} operations were cut off by the early end")
    lines += _generator_lines(document["generator"])
    if document["disk"]:
        lines.append(f"  {DiskFigures(**document['disk']).line()}")
    else:
        lines.append("  disk: not measured here; run `bench disk DIRECTORY` on the servers")
    return "\n".join(lines)


def _counted(count: int, what: str) -> str:
    return f"{count:,} {what}{'s' * (count != 1)}"


def _latency_line(latency: dict[str, float | None], operations: int) -> str:
    names = {"p50": "p50", "p90": "p90", "p99": "p99", "p999": "p99.9", "p9999": "p99.99", "max": "max"}
    line = ", ".join(f"{shown} {number(latency[name])}" for name, shown in names.items()) + " ms"
    return line + (" (p99.99 of fewer than 10,000 is the max)" if operations < 10_000 else "")


def _generator_lines(generator: dict[str, Any]) -> list[str]:
    used, waited = (
        ", ".join(f"{share:.0%}" for share in generator[name]) for name in ("cpu_shares", "wait_shares")
    )
    lines = [f"  load generation used {used} of a core, and waited for one {waited} of the time"]
    if generator["limited"]:
        lines.append(
            "  LIMITED BY THE GENERATOR: these are figures of bench, not of the server; "
            "give it more --processes (and cores)"
        )
    if generator["space_limit_reached"]:
        lines.append("  ended early: it has written half of the space that the cluster had left")
    if generator["operations_limit_reached"]:
        lines.append("  ended early: the sample limit was reached")
    return lines
