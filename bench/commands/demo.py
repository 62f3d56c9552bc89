"""`bench demo`: a half-minute tour of the store, on a real local cluster.

It starts three nodes and a proxy on loopback, puts and gets from the command line, kills the leader under
write load, restarts it, verifies every acknowledged put, restores a folder from a backup, and prints some
measurements. All are real processes, started and stopped here.
"""

import math
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import click
import trio

from bench import config
from bench.clusters import process, programs
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.idle_timeout import fail_after_idle
from bench.clusters.local import local_cluster
from bench.flags import first_error
from bench.generator.connections import open_connections
from bench.generator.endpoint_check import NoServer
from bench.generator.figures import load_figures
from bench.generator.preload import fill
from bench.generator.processes import LoadFailed, generate
from bench.generator.workload import Operation, Workload
from bench.tables import Row, aligned, number
from bench.trials.faults import Kill
from bench.trials.probe import Probe
from bench.trials.timeline import longest_gap
from bench.trials.version_check import check, read_histories
from clientctl.client import Client
from clientctl.tools.backup.objects import VERIFIED

STEP_BOUND_S = 60.0
MEASURE_S = 2.0
CLIENTS = (1, 64)
INTERRUPTED = 130
OPERATIONS: tuple[Operation, ...] = ("put", "get")
_LONG_TIMEOUTS = ("--timeout", f"{STEP_BOUND_S:g}s", "--dial-timeout", f"{STEP_BOUND_S:g}s")


class DemonstrationFailed(Exception):
    """The demo failed. The text is a one-line message for the user."""


# Output.


def step(title: str) -> None:
    click.secho(f"\n▸ {title}", bold=True)


def say(line: str) -> None:
    click.echo(f"  {line}")


async def clientctl(endpoint: str, *arguments: str) -> str:
    """Run clientctl as a user would, echo the command and its output, and return the output."""
    say(click.style("$ clientctl " + " ".join(arguments), fg="cyan"))
    command = [*programs.command("clientctl", "--endpoints", endpoint, *_LONG_TIMEOUTS, *arguments)]
    with fail_after_idle(STEP_BOUND_S):
        result = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    if result.returncode != 0:
        raise DemonstrationFailed(
            f"clientctl exited with {result.returncode}: {result.stderr.decode().strip()}"
        )
    printed: str = result.stdout.decode()
    for line in printed.splitlines():
        say(line)
    return printed


# Measurements.


async def measure(endpoint: str, operation: Operation, clients: int) -> Row:
    """Measure a closed loop, and return its row of the table."""
    workload = Workload(
        operation,
        (endpoint,),
        clients=clients,
        seconds=MEASURE_S,
        key_space=config.MEASURE_KEYS,
        timeout_s=STEP_BOUND_S,
    )
    await fill(workload)
    figures = load_figures(await generate(workload, 1, sample=lambda: None))
    latency = figures["latency_ms"]
    return [operation, *map(number, (clients, figures["ops_per_s"], latency["p50"], latency["p99"]))]


async def start_up_ms(endpoint: str) -> float:
    """Return the wall time of a `clientctl get` process, as the median of five runs."""
    durations_s = []
    for _ in range(5):
        begin = time.monotonic()
        command = [*programs.command("clientctl", "--endpoints", endpoint, "get", "greeting")]
        await trio.run_process(command, stdout=subprocess.DEVNULL)
        durations_s.append(time.monotonic() - begin)
    return sorted(durations_s)[2] * 1000


# The demo script.


async def demonstrate(directory: Path) -> None:
    step("Starting three nodes and a proxy, as real processes on loopback")
    async with local_cluster(directory) as cluster:
        for entry in cluster.record.processes:
            say(f"{entry.name}  pid {entry.pid:<8} {entry.client_url}")
        proxy = cluster.endpoints[0]
        nodes = ",".join(cluster.node_endpoints)

        step("Put and get, through the proxy")
        await clientctl(proxy, "put", "greeting", "hello")
        await clientctl(proxy, "get", "greeting")
        await clientctl(nodes, "endpoint", "status", "-w", "table")

        workload = Workload("put", (proxy,), total=1, timeout_s=STEP_BOUND_S)
        async with open_connections(workload) as (connection,), trio.open_nursery() as nursery:
            probe = Probe(connection, config.FAILOVER_RATE, b"demo/")
            nursery.start_soon(probe.run)
            with fail_after_idle(STEP_BOUND_S):
                gap_ms = await kill_the_leader(cluster, probe)
            probe.stop()
        async with Client([proxy], timeout=STEP_BOUND_S) as client:
            await check_the_puts(client, probe)
            await bring_a_folder_back(client, proxy, directory)
        await show_figures(proxy, gap_ms)


async def kill_the_leader(cluster: ClusterUnderTest, probe: Probe) -> float:
    """Kill the leader under load and restart it. Return the longest gap between acknowledged puts, in ms."""
    await probe.until_served_since(time.time() + config.FAILOVER_LEAD_S)
    leader = await cluster.until_steady(math.inf, config.FAILOVER_ENTRIES_BEHIND)
    step(f"Killing the leader {leader} with SIGKILL during {probe.rate:g} puts per second")
    fault = Kill()
    killed_at = time.time()
    fault.inject(cluster, leader)
    await probe.until_served_since(killed_at + config.FAILOVER_TRAIL_S)
    gap = longest_gap(probe.writes, killed_at)
    assert gap is not None, "puts were acknowledged before and after"
    gap_ms = (gap[1] - gap[0]) * 1000
    say(f"longest time without an acknowledged put: {gap_ms:.0f} ms")

    step(f"{leader} restarts and catches up while the puts continue")
    await fault.heal(cluster, leader)
    successor, statuses = await cluster.steady_state(math.inf, config.FAILOVER_ENTRIES_BEHIND)
    say(f"{successor} is now the leader")
    say(
        "applied index  "
        + "  ".join(f"{name} {statuses[name].raftAppliedIndex}" for name in sorted(statuses))
    )
    return gap_ms


async def check_the_puts(client: Client, probe: Probe) -> None:
    step("Is every acknowledged put there?")
    findings = check(probe.writes, await read_histories(client, {write.key for write in probe.writes}))
    if findings.problems:
        raise DemonstrationFailed(findings.problems[0])
    say(f"yes: {findings.acknowledged} puts were acknowledged, and none is lost or applied twice")
    say(f"errors that the writers saw: {probe.errors_since(0).total()}")


async def bring_a_folder_back(client: Client, proxy: str, directory: Path) -> None:
    step("Deleting a folder, compacting its history, and restoring it from the continuous backup")
    url = str(directory / "backup")
    log = directory / "backup.log"
    await client.put("config/colour", "green")
    await client.put("config/size", "large")
    say(click.style(f"$ clientctl backup run {url} &", fg="cyan"))
    uploader = process.start(
        [sys.executable, "-m", "clientctl", "--endpoints", proxy, "backup", "run", url], log
    )
    try:
        with fail_after_idle(STEP_BOUND_S):
            while not list(await trio.Path(url).glob(f"*/*.{VERIFIED}")):
                if uploader.poll() is not None:
                    raise DemonstrationFailed(f"the backup has stopped: {await trio.Path(log).read_text()}")
                await trio.sleep(0.05)
        await clientctl(proxy, "del", "--prefix", "config/")
        await clientctl(proxy, "compaction", str((await client.get("config/")).header.revision))
        await clientctl(proxy, "undelete", "--prefix", "config/", "--from", url, "--yes")
        await clientctl(proxy, "get", "--prefix", "config/")
    finally:
        await process.stop(uploader, STEP_BOUND_S)


async def show_figures(proxy: str, gap_ms: float) -> None:
    step("Measured on this machine, through the proxy, 256-byte values")
    rows = [await measure(proxy, operation, clients) for clients in CLIENTS for operation in OPERATIONS]
    for line in aligned(("", "clients", "per second", "p50 ms", "p99 ms"), rows).splitlines():
        say(line)
    say(f"longest gap after SIGKILL of the leader: {gap_ms:.0f} ms")
    say(f"a complete `clientctl get`, from process start to exit: {await start_up_ms(proxy):.0f} ms")


def run_in(directory: Path, script: Callable[[Path], Awaitable[None]]) -> None:
    """Run the script, and remove the directory, unless the script fails and its logs are needed."""
    exit_status: str | int | None = None
    try:
        trio.run(script, directory)
    except* (DemonstrationFailed, ClusterFailed, LoadFailed, NoServer) as failed:
        exit_status = f"raftd-bench demo: {first_error(failed)}"
    except* trio.TooSlowError:
        exit_status = f"raftd-bench demo: the servers have made no progress for {STEP_BOUND_S:g} s"
    except* KeyboardInterrupt:
        exit_status = INTERRUPTED
    if isinstance(exit_status, str):
        sys.exit(f"{exit_status}\nThe processes' logs are in {directory}")
    shutil.rmtree(directory, ignore_errors=True)
    if exit_status is not None:
        sys.exit(exit_status)


@click.command()
def demo() -> None:
    """Demonstrate a cluster: put, get, kill the leader, keep serving, and measure."""
    # Treat SIGTERM as Ctrl-C, which Trio handles, so that everything is stopped and removed first.
    signal.signal(signal.SIGTERM, lambda number, frame: signal.raise_signal(signal.SIGINT))
    run_in(Path(tempfile.mkdtemp(prefix="raftd-demo-")), demonstrate)
    step("Done. Everything was stopped and removed.")
