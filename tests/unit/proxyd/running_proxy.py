"""A whole proxy on real sockets, in front of fake nodes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import structlog
import structlog.testing
import trio

from proxyd import server
from proxyd.options import ProxyConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.serving.transport.grpc_server import serve
from raftd.shared.settings.configuration import load
from tests.unit.proxyd.fake_nodes import FakeCluster


class RunningProxy:
    def __init__(self, nursery: trio.Nursery, log: list[Any]) -> None:
        self.nursery = nursery
        self.log = log
        self.daemon = Daemon({})
        self.status: int | None = None
        self.ended = trio.Event()
        self.address = ""

    async def start(self, endpoints: list[str], listen: str = "127.0.0.1:0") -> None:
        arguments = [f"--endpoints={','.join(endpoints)}", f"--listen-addr={listen}"]
        arguments.append("--listen-metrics-urls=http://127.0.0.1:0")
        configuration = load(ProxyConfiguration, "proxyd", "0", "", arguments, {})
        port = await self.nursery.start(partial(self._run, configuration))
        self.address = f"127.0.0.1:{port}"

    async def _run(self, configuration: ProxyConfiguration, *, task_status: trio.TaskStatus[int]) -> None:
        self.status = await server.run(configuration, self.daemon, task_status=task_status)
        self.ended.set()

    @property
    def monitoring_address(self) -> str:
        (address,) = next(entry["on"] for entry in self.log if entry["event"] == "serving metrics")
        return str(address)


@asynccontextmanager
async def cluster_and_proxy() -> AsyncIterator[tuple[FakeCluster, RunningProxy]]:
    cluster = FakeCluster()
    with structlog.testing.capture_logs() as log:
        async with trio.open_nursery() as cluster.nursery:
            for node in cluster.nodes.values():
                (port,) = await cluster.nursery.start(serve, ["127.0.0.1:0"], node.services())
                node.address = f"127.0.0.1:{port}"
            cluster.elect(1, term=1)
            proxy = RunningProxy(cluster.nursery, log)
            await proxy.start(cluster.addresses)
            yield cluster, proxy
            cluster.nursery.cancel_scope.cancel()
