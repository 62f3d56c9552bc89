"""A node and a proxy with all their ports, and their health page."""

import json
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.shared.ports import PortGuard
from tests.support.http import get
from tests.support.nodes.serving import serving
from tests.support.waiting import until


@dataclass
class Ports:
    node: str
    proxy: str
    all: list[str]


@asynccontextmanager
async def node_and_proxy(directory, whitelist=()):
    """Yield the addresses of a node and a proxy that listen on every kind of port."""
    guard = PortGuard()
    node_metrics, proxy, proxy_http, proxy_metrics = (f"127.0.0.1:{guard.take_free()}" for _ in range(4))
    options = {"host_whitelist": whitelist, "listen_metrics_urls": (f"http://{node_metrics}",)}
    try:
        async with serving(directory, 1, **options) as members, trio.open_nursery() as nursery:
            node = members.all[0].address
            options["listen_metrics_urls"] = (f"http://{proxy_metrics}",)
            configuration = ProxyConfiguration(
                endpoints=(node,), listen_addr=proxy, listen_http_addr=proxy_http, **options
            )
            daemon = Daemon({})
            await nursery.start(proxyd.run, configuration, daemon)
            await until_health(proxy, "")
            yield Ports(node, proxy, [node, node_metrics, proxy, proxy_http, proxy_metrics])
            daemon.shutdown_requested.set()
    finally:
        guard.close()


async def until_health(address, reason):

    async def is_given():
        return json.loads((await get(address, "/health")).text)["reason"] == reason

    await until(is_given)
