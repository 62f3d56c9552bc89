"""`bench cluster`: runs raftd and proxyd processes on this machine, in the foreground.

These are the real programs, each logging to a file. A process that dies is reported but not restarted. All
are stopped when the launcher stops, and the kernel kills them if the launcher is killed.
"""

import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click
import trio

from bench.clusters import process
from bench.clusters.layout import LayoutRefused, open_layout, plan
from bench.clusters.patience import fail_after_idle
from bench.clusters.readiness import until_healthy, until_leader_known
from bench.clusters.records import (
    ClusterRecord,
    NodeRecord,
    ProxyRecord,
    read_record,
    record_path,
    write_record,
)
from bench.flags import ROUND_TRIP_OPTION
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.link import Dial, dialling
from raftd.shared import log_events
from raftd.shared.ports import PortBusy, PortGuard

START_TIMEOUT_S = 60.0
"""Timeout for all processes to start serving. A loaded two-core machine needs about a tenth of it."""

STOP_TIMEOUT_S = 10.0
"""Time between SIGTERM and SIGKILL; raftd needs at most 5 s."""

NODES_MAX = 9
PROXIES_MAX = 9


class LaunchFailed(Exception):
    """The cluster failed to start. The text is a one-line message for the user."""


class Launcher:
    """Starts, monitors and stops the processes of one cluster.

    One task per process waits for it to exit. An exit before the record is written aborts the launch.
    """

    def __init__(self, directory: Path, planned: ClusterRecord) -> None:
        self._directory = directory
        self._planned = planned
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._log_offsets: dict[str, int] = {}
        self._serving = False
        self._waits = {node.name: trio.CancelScope() for node in planned.nodes}
        """Per node, the cancel scope of the wait for it to serve."""

    async def run(self) -> None:
        """Start all processes, write the record, wait until cancelled, and stop them all. Raises
        LaunchFailed."""
        try:
            async with trio.open_nursery() as nursery:
                for planned in self._planned.processes:
                    self._start(planned)
                    nursery.start_soon(self._watch, planned)
                await self._wait_until_all_serve()
                self._serving = True
                record = self._record()
                write_record(self._directory, record)
                click.echo(_summary(record))
                # Keep running even if all processes die, because another program may restart them.
                await trio.sleep_forever()
        finally:
            await self._stop()

    def _start(self, planned: NodeRecord | ProxyRecord) -> None:
        log = Path(planned.log)
        try:
            # Skip the lines from earlier runs.
            self._log_offsets[planned.name] = log.stat().st_size if log.exists() else 0
            self._processes[planned.name] = process.start(planned.argv, log)
        except OSError as error:
            raise LaunchFailed(f"cannot start {planned.name}: {error}") from None

    async def _wait_until_all_serve(self) -> None:
        dial = dialling(self._planned.tls)
        try:
            with fail_after_idle(START_TIMEOUT_S):
                async with trio.open_nursery() as nursery:
                    for node in self._planned.nodes:
                        nursery.start_soon(self._until_serves, node, dial)
                    for proxy in self._planned.proxies:
                        nursery.start_soon(until_healthy, proxy.client_url, dial)
        except trio.TooSlowError:
            raise LaunchFailed(
                f"some servers are still not ready after {START_TIMEOUT_S:.0f} s without progress; the logs "
                f"are in {self._directory}"
            ) from None

    async def _until_serves(self, node: NodeRecord, dial: Dial) -> None:
        with self._waits[node.name]:
            await until_leader_known(node.client_url, dial)

    def _record(self) -> ClusterRecord:
        return self._planned.with_pids({name: child.pid for name, child in self._processes.items()})

    async def _watch(self, planned: NodeRecord | ProxyRecord) -> None:
        child = self._processes[planned.name]
        status = await process.wait(child)
        text = f"{planned.name} (pid {child.pid}) {process.how_it_ended(status)}; its log is {planned.log}"
        if not self._serving:
            reason = reason_in(Path(planned.log), self._log_offsets[planned.name])
            if log_events.MEMBER_REMOVED not in reason:
                raise LaunchFailed(f"{text}: {reason}")
            self._waits[planned.name].cancel()  # the remaining nodes form the cluster
        click.echo(text, err=True)

    async def _stop(self) -> None:
        """Stop our own processes, and any replacements that other programs have started."""
        with trio.CancelScope(shield=True):
            async with trio.open_nursery() as nursery:
                for name, child in self._processes.items():
                    nursery.start_soon(stop_and_report, name, child, STOP_TIMEOUT_S)
                if self._serving:
                    for record in read_record(self._directory).processes:
                        if record.pid != self._processes[record.name].pid:
                            nursery.start_soon(self._stop_replacement, record)
            record_path(self._directory).unlink(missing_ok=True)

    @staticmethod
    async def _stop_replacement(record: NodeRecord | ProxyRecord) -> None:
        if await process.stop_non_child(record.pid, record.argv, STOP_TIMEOUT_S):
            click.echo(_killed(record.name, record.pid, STOP_TIMEOUT_S), err=True)


async def stop_and_report(name: str, child: subprocess.Popen[bytes], timeout_s: float) -> None:
    """Stop a child if it is still running, and report an unclean exit."""
    if child.poll() is not None:
        return
    status = await process.stop(child, timeout_s)
    if status == -signal.SIGKILL:
        click.echo(_killed(name, child.pid, timeout_s), err=True)
    elif status not in (0, -signal.SIGTERM):  # SIGTERM kills a program that is still starting
        click.echo(f"{name} (pid {child.pid}) {process.how_it_ended(status)} when it was stopped", err=True)


def _killed(name: str, pid: int, timeout_s: float) -> str:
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
    pages = (
        [] if tls else [f"Watch it in a browser: {proxy.client_url}/status" for proxy in record.proxies[:1]]
    )
    return "\n".join([*lines, hint, *pages, ""])


@contextmanager
def claim(directory: Path) -> Iterator[None]:
    """Lock `directory` against a second launcher. The lock is released when the process exits. Raises
    LaunchFailed."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(directory / "launcher.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise LaunchFailed(f"cannot use {directory}: {error.strerror}") from None
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LaunchFailed(f"{directory} is in use by another raftd-bench cluster") from None
        yield
    finally:
        os.close(descriptor)


async def _run_until_signal(launcher: Launcher) -> None:
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:

            async def cancel_at_signal() -> None:
                async for _ in signals:
                    nursery.cancel_scope.cancel()

            nursery.start_soon(cancel_at_signal)
            await launcher.run()


def _first_failure(group: BaseExceptionGroup[BaseException]) -> LaunchFailed | None:
    failed, _ = group.split(LaunchFailed)
    while isinstance(failed, BaseExceptionGroup):
        failed = failed.exceptions[0]  # type: ignore[assignment]
    return failed if isinstance(failed, LaunchFailed) else None


def launch(
    directory: Path,
    nodes: int | None,
    proxies: int | None,
    tls: bool | None = None,
    round_trip_ms: float | None = None,
) -> None:
    """Run a cluster in `directory` until SIGINT, SIGTERM or SIGHUP. Raises LaunchFailed."""
    directory = directory.absolute()
    with claim(directory):
        record_path(directory).unlink(missing_ok=True)
        guard = PortGuard()
        try:
            planned = plan(
                directory, open_layout(directory, nodes, proxies, guard, tls=tls, round_trip_ms=round_trip_ms)
            )
            trio.run(partial(_run_until_signal, Launcher(directory, planned)))
        except (LayoutRefused, PortBusy) as error:
            raise LaunchFailed(str(error)) from None
        except BaseExceptionGroup as group:
            if (failure := _first_failure(group)) is None:
                raise
            raise failure from None
        finally:
            guard.close()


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
    try:
        launch(directory, nodes, proxies, tls, round_trip_ms)
    except LaunchFailed as failure:
        sys.exit(f"raftd-bench cluster: {failure}")
