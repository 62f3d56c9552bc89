"""Real clusters for tests: `bench cluster` in a process of its own, and what a test does to its processes."""

import math
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from bench.clusters import process
from bench.clusters.readiness import until_healthy, until_leader_known
from bench.clusters.records import (
    ClusterRecord,
    NodeRecord,
    ProxyRecord,
    read_record,
    record_path,
    replace_pid,
)
from clientctl.client import Client
from clientctl.connection.link import Dial, dialling
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import StatusRequest, StatusResponse
from tests.support.methods import MAINTENANCE
from tests.support.processes.commands import patient_environment, until_dead, until_text
from tests.support.processes.nginx import BEHIND_NGINX, running_nginx
from tests.support.waiting import BOUND_S, until


class LocalCluster:
    """A running `bench cluster`, and the processes that were restarted in it."""

    def __init__(self, directory: Path, launcher: subprocess.Popen[bytes], launcher_log: Path) -> None:
        self.directory = directory
        self.launcher = launcher
        self.nginx_address = ""
        self.launcher_log = launcher_log
        self._restarted: list[subprocess.Popen[bytes]] = []

    @property
    def record(self) -> ClusterRecord:
        return read_record(self.directory)

    @property
    def names(self) -> list[str]:
        return [node.name for node in self.record.nodes]

    def process(self, name: str) -> NodeRecord | ProxyRecord:
        return next(entry for entry in self.record.processes if entry.name == name)

    def address(self, name: str) -> str:
        """Where the node, the proxy or "nginx" serves clients, as host:port."""
        if name == "nginx":
            return self.nginx_address
        return self.process(name).client_url.partition("://")[2]

    def peer_address(self, name: str) -> str:
        return self.record.node(name).peer_url.partition("://")[2]

    def log(self, name: str) -> str:
        return Path(self.process(name).log).read_text()

    async def kill(self, *names: str, sent: signal.Signals = signal.SIGKILL) -> None:
        """Signal all of them at once, and wait until they are gone."""
        pids = [self.process(name).pid for name in names]
        for pid in pids:
            os.kill(pid, sent)
        for pid in pids:
            await until_dead(pid)

    async def terminate(self, name: str) -> int:
        """SIGTERM; the exit status."""
        pid = self.process(name).pid
        await self.kill(name, sent=signal.SIGTERM)
        for child in self._restarted:
            if child.pid == pid:
                return await process.wait(child)
        ending = f"{name} (pid {pid}) ended with status "
        await until_text(self.launcher_log, f"{ending}")
        return int(self.launcher_log.read_text().split(ending)[1].split(";")[0])

    async def restart(self, *names: str, prefix: Sequence[str] = (), wait: bool = True) -> None:
        """Start dead processes again, by `prefix` where given, and wait until they serve."""
        for name in names:
            dead = self.process(name)
            child = process.start(dead.argv, Path(dead.log), environ=patient_environment(), prefix=prefix)
            self._restarted.append(child)
            replace_pid(self.directory, name, child.pid)
        if wait:
            with trio.fail_after(BOUND_S):
                for name in names:
                    await until_leader_known(self.process(name).client_url, self.dial)

    @property
    def dial(self) -> Dial:
        return dialling(self.record.tls)

    def client(self, name: str, *, timeout: float = BOUND_S, dial_timeout: float = math.inf) -> Client:
        """A client with all permissions, connected to a node or a proxy."""
        endpoints = [self.address(name)]
        return Client(endpoints, timeout=timeout, dial_timeout=dial_timeout, tls=self.record.tls)

    async def status(self, name: str) -> StatusResponse | None:
        """None when it is down."""
        try:
            async with self.dial(self.address(name)) as channel:
                return await channel.unary(MAINTENANCE["Status"], StatusRequest(), timeout=BOUND_S)
        except Status:
            return None

    async def leader(self) -> str:
        """Wait for a leader that a majority follows, and return its name."""
        return await until(self._leader)

    async def _leader(self) -> str | None:
        statuses = {name: status for name in self.names if (status := await self.status(name)) is not None}
        followed = [status.leader for status in statuses.values()]
        for name, status in statuses.items():
            if (
                status.leader == status.header.member_id
                and followed.count(status.leader) > len(self.names) // 2
            ):
                return name
        return None

    async def followers(self) -> list[str]:
        leader = await self.leader()
        return [name for name in self.names if name != leader]

    async def until_serving(self) -> None:
        with trio.fail_after(BOUND_S):
            for node in self.record.nodes:
                await until_leader_known(node.client_url, self.dial)
            for proxy in self.record.proxies:
                await until_healthy(proxy.client_url, self.dial)

    async def stop(self) -> int:
        """SIGTERM to the launcher; its exit status."""
        status = await process.stop(self.launcher, BOUND_S)
        for child in self._restarted:
            await process.stop(child, BOUND_S)
        return status


async def start_cluster(
    directory: Path,
    *,
    nodes: int | None = None,
    proxies: int | None = None,
    tls: bool = False,
    python: str = sys.executable,
) -> LocalCluster:
    """Start a launcher on `directory` and wait until all servers are ready; if it exits, fail with its
    output."""
    await trio.Path(directory).mkdir(parents=True, exist_ok=True)
    log = directory / "launcher.log"
    log.write_bytes(b"")
    record_path(directory).unlink(missing_ok=True)
    argv = [python, "-m", "bench", "cluster", "--data-dir", str(directory)]
    if nodes is not None:
        argv += ["--nodes", str(nodes)]
    if proxies is not None:
        argv += ["--proxies", str(proxies)]
    if tls:
        argv.append("--tls")
    launcher = process.start(argv, log, environ=patient_environment())

    async def is_ready() -> bool:
        assert launcher.poll() is None, log.read_text()
        return await trio.Path(record_path(directory)).exists()

    await until(is_ready, log.read_text)
    return LocalCluster(directory, launcher, log)


@asynccontextmanager
async def running_cluster(
    directory: Path,
    *,
    nodes: int | None = None,
    proxies: int | None = None,
    tls: bool = False,
    python: str = sys.executable,
) -> AsyncIterator[LocalCluster]:
    cluster = await start_cluster(directory, nodes=nodes, proxies=proxies, tls=tls, python=python)
    try:
        yield cluster
    finally:
        await cluster.stop()


@contextmanager
def lasting_cluster(
    directory: Path, *, proxies: int | None = None, tls: bool = False
) -> Iterator[LocalCluster]:
    """One cluster for a whole module, for fixtures that are no Trio tasks."""
    cluster = trio.run(partial(start_cluster, directory, proxies=proxies, tls=tls))
    try:
        yield cluster
    finally:
        trio.run(cluster.stop)


@contextmanager
def cluster_behind_nginx(directory: Path, proxies: int = 2) -> Iterator[LocalCluster]:
    """A lasting cluster whose proxies can also be reached through nginx, if that is installed."""
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setenv("PROXYD_PROXY_PROTOCOL_NETWORKS", BEHIND_NGINX[1])
        cluster = stack.enter_context(lasting_cluster(directory, proxies=proxies))
        if shutil.which("nginx"):
            addresses = [cluster.address("p1"), cluster.address(f"p{proxies}")]
            cluster.nginx_address = stack.enter_context(running_nginx(addresses)).address
        yield cluster
