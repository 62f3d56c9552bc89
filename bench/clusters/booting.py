"""Starts the processes of a planned cluster, waits until they serve, and stops them."""

import signal
import subprocess
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import click
import trio

from bench.clusters import process
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.idle_timeout import fail_after_idle
from bench.clusters.readiness import until_healthy, until_leader_known
from bench.clusters.records import ClusterRecord, NodeRecord, ProxyRecord
from bench.config import CLUSTER_START_S, CLUSTER_STOP_S
from raftd.shared import log_events


@asynccontextmanager
async def booted(
    planned: ClusterRecord, prefixes: Mapping[str, Sequence[str]] | None = None
) -> AsyncIterator[ClusterUnderTest]:
    """Start all processes, wait until they serve, and stop them after the block. Raises ClusterFailed."""
    cluster = ClusterUnderTest(planned, None, prefixes or {}, {})
    try:
        log_offsets = {entry.name: _start(cluster, entry) for entry in planned.processes}
        cluster.record = planned.with_pids({name: child.pid for name, child in cluster.children.items()})
        await _until_all_serve(cluster, log_offsets)
        yield cluster
    finally:
        with trio.CancelScope(shield=True):
            async with trio.open_nursery() as nursery:
                for name, child in cluster.children.items():
                    if child.poll() is None:
                        child.send_signal(signal.SIGCONT)
                    nursery.start_soon(stop_and_report, name, child, CLUSTER_STOP_S)


def _start(cluster: ClusterUnderTest, entry: NodeRecord | ProxyRecord) -> int:
    """Start a process, and return where its lines begin in a log that earlier runs may have written to."""
    log = Path(entry.log)
    try:
        offset = log.stat().st_size if log.exists() else 0
        prefix = cluster.prefixes.get(entry.name, ())
        cluster.children[entry.name] = process.start(entry.argv, log, prefix=prefix)
    except OSError as error:
        raise ClusterFailed(f"cannot start {entry.name}: {error}") from None
    return offset


async def _until_all_serve(cluster: ClusterUnderTest, log_offsets: Mapping[str, int]) -> None:
    async def until_serves(entry: NodeRecord | ProxyRecord) -> None:
        until_ready = until_leader_known if isinstance(entry, NodeRecord) else until_healthy
        with waits[entry.name]:
            await until_ready(entry.client_url, cluster.dial)

    async def fail_at_exit(entry: NodeRecord | ProxyRecord) -> None:
        text = await until_exit(cluster, entry)
        reason = reason_in(Path(entry.log), log_offsets[entry.name])
        if log_events.MEMBER_REMOVED not in reason:
            raise ClusterFailed(f"{text}: {reason}")
        waits[entry.name].cancel()  # the remaining nodes form the cluster

    servers: tuple[NodeRecord | ProxyRecord, ...] = (*cluster.record.nodes, *cluster.record.proxies)
    waits = {entry.name: trio.CancelScope() for entry in servers}
    try:
        with fail_after_idle(CLUSTER_START_S):
            async with trio.open_nursery() as watching:
                for entry in cluster.record.processes:
                    watching.start_soon(fail_at_exit, entry)
                async with trio.open_nursery() as nursery:
                    for entry in servers:
                        nursery.start_soon(until_serves, entry)
                watching.cancel_scope.cancel()
    except trio.TooSlowError:
        raise ClusterFailed(
            f"some servers are still not ready after {CLUSTER_START_S:.0f} s without progress; the logs are "
            f"in {Path(servers[0].log).parent}"
        ) from None


async def until_exit(cluster: ClusterUnderTest, entry: NodeRecord | ProxyRecord) -> str:
    """Wait until a process exits, and return a line that says how."""
    child = cluster.children[entry.name]
    status = await process.wait(child)
    return f"{entry.name} (pid {child.pid}) {process.how_it_ended(status)}; its log is {entry.log}"


async def fail_at_first_exit(cluster: ClusterUnderTest) -> None:
    """Raise ClusterFailed when a process exits. The other servers might hide that from the clients."""

    async def watch(entry: NodeRecord | ProxyRecord) -> None:
        raise ClusterFailed(await until_exit(cluster, entry))

    async with trio.open_nursery() as nursery:
        for entry in cluster.record.processes:
            nursery.start_soon(watch, entry)


async def stop_and_report(name: str, child: subprocess.Popen[bytes], timeout_s: float) -> None:
    """Stop a child if it is still running, and report an unclean exit."""
    if child.poll() is not None:
        return
    status = await process.stop(child, timeout_s)
    if status == -signal.SIGKILL:
        click.echo(killed_text(name, child.pid, timeout_s), err=True)
    elif status not in (0, -signal.SIGTERM):  # SIGTERM kills a program that is still starting
        click.echo(f"{name} (pid {child.pid}) {process.how_it_ended(status)} when it was stopped", err=True)


def killed_text(name: str, pid: int, timeout_s: float) -> str:
    return f"{name} (pid {pid}) did not stop within {timeout_s:g} s of SIGTERM: killed by SIGKILL"


def reason_in(log: Path, offset: int) -> str:
    """Return why a program exited: the last non-JSON line of its log after `offset`, or else the last
    line."""
    with log.open("rb") as file:
        file.seek(offset)
        lines = file.read().decode(errors="replace").split("\n")
    lines = [line.strip() for line in lines if line.strip()]
    plain = [line for line in lines if not line.startswith("{")]
    return (plain or lines or ["its log is empty"])[-1]
