"""`bench profile`: the CPU cost of an operation in microseconds, by program and thread.

Each thread of a node handles one stage of a write: the main thread does the networking, runs Raft and
applies entries, one thread writes the log, and one flushes the tables. The kernel accounts their CPU time
anyway, so measuring adds no overhead.
"""

import tempfile
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import click
import trio

from bench import config
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.local import local_cluster
from bench.clusters.scratch import own_directory
from bench.clusters.usage import thread_cpu_s
from bench.clusters.users import enable_users
from bench.flags import duration, first_error
from bench.generator.endpoint_check import NoServer
from bench.generator.preload import fill
from bench.generator.processes import LoadFailed, generate
from bench.generator.workload import Operation, Workload
from bench.lone_call import count_lone_call, with_recorders
from bench.results.caveats import failure_of
from bench.tables import aligned, markdown, number

_STAGES = {
    "store-log": "write the log",
    "store-flush": "flush the tables",
    "": "receive, propose, replicate, apply, answer",
}
"""The stage that each raftd thread handles, by thread name."""
_Times = Mapping[str, Mapping[str, float]]
"""CPU seconds by process and thread name."""


@click.command("profile")
@click.option("--operation", type=click.Choice(["put", "get"]), default="put", show_default=True)
@click.option(
    "--clients",
    type=click.IntRange(1, config.CLIENTS_MAX),
    multiple=True,
    default=(1, 64, 256, 1000),
    show_default=True,
    help="Number of clients; repeat it for more columns.",
)
@click.option(
    "--seconds",
    "--duration",
    type=duration(0.1, 3600),
    default=5.0,
    show_default=True,
    help="Length of a run.",
)
@click.option("--tls", is_flag=True, help="Use mutual TLS, and a certificate's user.")
@click.option("--markdown", "as_markdown", is_flag=True, help="Print the table as Markdown.")
def profile(
    operation: Operation, clients: Sequence[int], seconds: float, tls: bool, as_markdown: bool
) -> None:
    """Measure the CPU microseconds per operation of each component, on a temporary cluster.

    For a lone client at the leader, at a follower and at a proxy, also count each server's context switches
    and Python calls. In a release, those are the calls that leave compiled code.
    """
    columns: dict[int, dict[str, float]] = {}
    failure: str | None = None
    try:
        with own_directory(Path(tempfile.gettempdir()), "profile") as directory:
            counts = trio.run(_run, directory, tls, operation, clients, seconds, columns)
    except* (ClusterFailed, LoadFailed, NoServer) as failures:
        failure = first_error(failures)
    if failure is not None:
        raise click.ClickException(failure)
    header = [f"CPU µs per {operation}", *(f"{count:,} client{'s' * (count != 1)}" for count in clients)]
    rows = [[part, *(number(column[part]) for column in columns.values())] for part in columns[clients[0]]]
    draw = markdown if as_markdown else aligned
    click.echo(draw(header, rows))
    if counts:
        header = [f"a lone {operation} at", "server", "Python calls", "context switches", "called most"]
        click.echo("\n" + draw(header, counts))


async def _run(
    directory: Path,
    tls: bool,
    operation: Operation,
    clients: Sequence[int],
    seconds: float,
    columns: dict[int, dict[str, float]],
) -> list[list[str]]:
    """Fill in the columns. Return the rows of counts for a lone client, if that is among the runs."""
    async with local_cluster(directory, tls=tls, adapt=with_recorders) as cluster:
        if tls:
            await enable_users(cluster)
        for count in clients:
            workload = Workload(
                operation,
                cluster.endpoints,
                clients=count,
                seconds=seconds,
                warmup_s=min(1.0, seconds),
                tls=cluster.record.tls,
            )
            if operation == "get":
                await fill(workload)
            leader = await cluster.until_steady(config.FAILOVER_STEADY_S, config.FAILOVER_ENTRIES_BEHIND)
            result = await generate(workload, 1, sample=partial(_sample_cpu, cluster))
            if failure := failure_of(result.recording.errors + result.recording.warmup_errors):
                raise LoadFailed(failure)
            completed = result.recording.completed_in_window
            if not completed:
                raise LoadFailed(f"no operation completed with {count} clients in {seconds:g} s")
            spent = _cpu_by_component(result.before, result.after, leader)
            spent = {"load generator": result.cpu_shares[0] * seconds, **spent}
            columns[count] = {part: cpu_s / completed * 1e6 for part, cpu_s in spent.items()}
            columns[count]["all of them"] = sum(columns[count].values())
            columns[count][f"{operation}s per second"] = completed / seconds
        return await _count_lone_calls(cluster, operation, leader) if 1 in clients else []


async def _count_lone_calls(cluster: ClusterUnderTest, operation: Operation, leader: str) -> list[list[str]]:
    nodes = dict(zip((node.name for node in cluster.record.nodes), cluster.node_endpoints, strict=True))
    roles = {name: f"{'leader' if name == leader else 'follower'} {name}" for name in nodes}
    follower = min(nodes.keys() - {leader})
    targets = {roles[leader]: nodes[leader], roles[follower]: nodes[follower], "proxyd": cluster.endpoints[0]}
    rows = []
    for target, address in targets.items():
        counts = await count_lone_call(cluster, operation, address)
        for name, (calls, switches, most_called) in counts.items():
            if name in roles or target == "proxyd":
                rows.append([target, roles.get(name, "proxyd"), number(calls), number(switches), most_called])
    return rows


def _sample_cpu(cluster: ClusterUnderTest) -> _Times:
    return {entry.name: thread_cpu_s(entry.pid) for entry in cluster.record.processes}


def _cpu_by_component(before: _Times, after: _Times, leader: str) -> dict[str, float]:
    """Return the CPU seconds of each component, with the followers summed."""
    spent: dict[str, float] = {}
    for name, threads in after.items():
        if name == leader:
            who = "leader"
        elif name.startswith("p"):
            who = "proxyd"
        else:
            who = "followers"
        for thread, cpu_s in threads.items():
            stage = _STAGES.get(thread, _STAGES[""])
            part = who if who == "proxyd" else f"{who}: {stage}"
            spent[part] = spent.get(part, 0.0) + cpu_s - before[name].get(thread, 0.0)
    return dict(
        sorted(spent.items(), key=lambda part: (part[0] != "proxyd", not part[0].startswith("leader")))
    )
