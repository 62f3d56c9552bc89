"""A node in the test's process, and a proxy before it if that is wanted, serving clients by TLS."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from proxyd import server as proxyd
from proxyd.options import ProxyConfiguration
from raftd.lifecycle import startup as raftd
from raftd.options import NodeConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.shared.ports import PortGuard
from raftd.shared.settings.configuration import load
from tests.support.nodes.serving import Process
from tests.support.waiting import BOUND_S


@asynccontextmanager
async def serving_by_tls(
    directory: Path, token: str, node_flags: Sequence[str], proxy_flags: Sequence[str] | None
) -> AsyncIterator[tuple[str, Daemon]]:
    """Yield the address for clients, and the process behind it: the proxy's if it has flags. The flags are
    those of certificates."""
    ports = PortGuard()
    client, peer = (f"127.0.0.1:{ports.take_free()}" for _ in range(2))
    peer = f"{'https' if '--peer-cert-file' in node_flags else 'http'}://{peer}"
    flags = ["--name", "n1", "--data-dir", str(directory / "n1"), "--initial-cluster-token", token]
    flags += ["--listen-client-urls", f"https://{client}", "--listen-peer-urls", peer, *node_flags]
    node = Process()
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(raftd.run, load(NodeConfiguration, "raftd", "0", "", flags, {}), node)
            with trio.fail_after(BOUND_S):
                await node.is_ready.wait()
                if proxy_flags is None:
                    yield client, node
                else:
                    flags = ["--endpoints", f"https://{client}", "--listen-addr", "127.0.0.1:0", *proxy_flags]
                    configuration = load(ProxyConfiguration, "proxyd", "0", "", flags, {})
                    proxy = Daemon({})
                    port = await nursery.start(proxyd.run, configuration, proxy)
                    yield f"127.0.0.1:{port}", proxy
                    proxy.shutdown_requested.set()
                node.shutdown_requested.set()
    finally:
        ports.close()
