"""`bench cluster`: runs raftd and proxyd processes on this machine, in the foreground.

These are the real programs, each logging to a file. A process that dies is reported but not restarted. All
are stopped when the launcher stops, and the kernel kills them if the launcher is killed.
"""

import fcntl
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from pathlib import Path

import click
import trio

from bench.clusters import process
from bench.clusters.booting import killed_text, until_exit
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.local import local_cluster
from bench.clusters.records import (
    ClusterRecord,
    NodeRecord,
    ProxyRecord,
    read_record,
    record_path,
    write_record,
)
from bench.config import CLUSTER_STOP_S
from bench.flags import ROUND_TRIP_OPTION, first_error
from clientctl.arguments.endpoints import parse_endpoint

NODES_MAX = 9
PROXIES_MAX = 9


async def _supervise(cluster: ClusterUnderTest, directory: Path) -> None:
    """Write the record, and report each exit until cancelled. Then stop the replacements that other programs
    have started."""

    async def report_exit(entry: NodeRecord | ProxyRecord) -> None:
        click.echo(await until_exit(cluster, entry), err=True)

    write_record(directory, cluster.record)
    try:
        click.echo(_summary(cluster.record))
        async with trio.open_nursery() as nursery:
            for entry in cluster.record.processes:
                nursery.start_soon(report_exit, entry)
            # Keep running even if all processes die, because another program may restart them.
            await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            async with trio.open_nursery() as nursery:
                for entry in read_record(directory).processes:
                    if entry.pid != cluster.children[entry.name].pid:
                        nursery.start_soon(_stop_replacement, entry)


async def _stop_replacement(entry: NodeRecord | ProxyRecord) -> None:
    if await process.stop_non_child(entry.pid, entry.argv, CLUSTER_STOP_S):
        click.echo(killed_text(entry.name, entry.pid, CLUSTER_STOP_S), err=True)


def _summary(record: ClusterRecord) -> str:
    width = max(len(entry.name) for entry in record.processes)
    lines = [
        f"{entry.name:{width}}  pid {entry.pid:<8} {entry.client_url}".rstrip() for entry in record.processes
    ]
    endpoint = parse_endpoint((record.proxies or record.nodes)[0].client_url)
    tls = record.tls
    flags = f" --cacert {tls.cacert} --cert {tls.cert} --key {tls.key}" if tls else ""
    hint = f"All servers are ready. Try: clientctl --endpoints {endpoint}{flags} put greeting hello"
    # A browser normally has no client certificate, so the page is only suggested without TLS.
    pages = []
    if record.proxies and not tls:
        pages.append(f"Watch it in a browser: {record.proxies[0].client_url}/status")
    return "\n".join([*lines, hint, *pages, ""])


@contextmanager
def claim(directory: Path) -> Iterator[None]:
    """Lock `directory` against a second launcher. The lock is released when the process exits. Raises
    ClusterFailed."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(directory / "launcher.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ClusterFailed(f"cannot use {directory}: {error.strerror}") from None
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ClusterFailed(f"{directory} is in use by another raftd-bench cluster") from None
        yield
    finally:
        os.close(descriptor)


async def _run_until_signal(
    cluster_context: AbstractAsyncContextManager[ClusterUnderTest], directory: Path
) -> None:
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:

            async def cancel_at_signal() -> None:
                async for _ in signals:
                    nursery.cancel_scope.cancel()

            nursery.start_soon(cancel_at_signal)
            record_path(directory).unlink(missing_ok=True)
            try:
                async with cluster_context as cluster:
                    await _supervise(cluster, directory)
            finally:
                record_path(directory).unlink(missing_ok=True)


@click.command()
@click.option(
    "--nodes", type=click.IntRange(1, NODES_MAX), help="Number of nodes. Default: 3, or as recorded in DIR."
)
@click.option(
    "--proxies",
    type=click.IntRange(0, PROXIES_MAX),
    help="Number of proxies. Default: 1, or as recorded in DIR.",
)
@click.option(
    "--data-dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    required=True,
    help="Directory for the data, the logs and cluster.json. Reuse it to restart the same cluster.",
)
@click.option(
    "--tls/--plaintext",
    default=None,
    help="Use TLS, with certificates in DIR/certificates. Default: plaintext, or as recorded in DIR.",
)
@ROUND_TRIP_OPTION
def cluster(
    directory: Path, nodes: int | None, proxies: int | None, tls: bool | None, round_trip_ms: float | None
) -> None:
    """Run a cluster on this machine, in the foreground, until Ctrl-C or SIGTERM."""
    directory = directory.absolute()
    failure = None
    try:
        with claim(directory):
            cluster_context = local_cluster(directory, nodes, proxies, tls=tls, round_trip_ms=round_trip_ms)
            trio.run(_run_until_signal, cluster_context, directory)
    except* ClusterFailed as failures:
        failure = first_error(failures)
    if failure is not None:
        sys.exit(f"raftd-bench cluster: {failure}")
