"""Plans the processes of a local cluster and their command lines, without starting anything.

Names and ports are chosen once per directory and stored in `layout.json`, because a node's addresses are part
of its identity.
"""

import secrets
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import msgspec

from bench.clusters import programs
from bench.clusters.certificates import client_tls, make_certificates, node_flags, proxy_flags
from bench.clusters.records import ClusterRecord, NodeRecord, ProxyRecord, write_json
from bench.clusters.sites import relay_ports, spread
from raftd.shared.ports import PortGuard


class LayoutRefused(Exception):
    """The directory holds a different cluster than the one requested."""


@dataclass(frozen=True, slots=True)
class NodeLayout:
    name: str
    client_port: int
    peer_port: int


@dataclass(frozen=True, slots=True)
class ProxyLayout:
    name: str
    port: int


@dataclass(frozen=True, slots=True)
class Layout:
    token: str
    nodes: tuple[NodeLayout, ...]
    proxies: tuple[ProxyLayout, ...]
    tls: bool = False
    round_trip_ms: float = 0.0
    relay_ports: tuple[int, ...] = ()


def open_layout(
    directory: Path,
    nodes: int | None,
    proxies: int | None,
    guard: PortGuard,
    *,
    tls: bool | None = None,
    round_trip_ms: float | None = None,
) -> Layout:
    """Return the layout of `directory`, creating one if necessary, and reserve its ports.

    If `nodes`, `proxies` or `tls` is None, an existing layout's value applies, or else 3, 1 and plaintext.
    The same goes for `round_trip_ms`, which may be changed, but not from or to 0. Raises LayoutRefused,
    PortBusy.
    """
    path = directory / "layout.json"
    if not path.exists():
        layout = _new_layout(nodes or 3, 1 if proxies is None else proxies, guard, tls=bool(tls))
        if round_trip_ms:
            layout = replace(
                layout, round_trip_ms=round_trip_ms, relay_ports=relay_ports(len(layout.nodes), guard)
            )
        write_json(path, asdict(layout))
        return layout
    layout = _read_layout(path)
    for requested, existing, what in ((nodes, layout.nodes, "nodes"), (proxies, layout.proxies, "proxies")):
        if requested is not None and requested != len(existing):
            raise LayoutRefused(
                f"{directory} contains a cluster with {len(existing)} {what}, not {requested}"
            )
    if tls is not None and tls != layout.tls:
        raise LayoutRefused(f"{directory} contains a cluster {'with' if layout.tls else 'without'} TLS")
    if round_trip_ms is not None:
        if bool(round_trip_ms) != bool(layout.round_trip_ms):
            how = "with" if layout.round_trip_ms else "without"
            raise LayoutRefused(f"{directory} contains a cluster {how} --round-trip; use another directory")
        layout = replace(layout, round_trip_ms=round_trip_ms)
    for port in layout.relay_ports:
        guard.take(port)
    for node in layout.nodes:
        guard.take(node.client_port)
        guard.take(node.peer_port)
    for proxy in layout.proxies:
        guard.take(proxy.port)
    return layout


def _new_layout(nodes: int, proxies: int, guard: PortGuard, *, tls: bool) -> Layout:
    return Layout(
        token=f"local-{secrets.token_hex(8)}",
        nodes=tuple(NodeLayout(f"n{i}", guard.take_free(), guard.take_free()) for i in range(1, nodes + 1)),
        proxies=tuple(ProxyLayout(f"p{i}", guard.take_free()) for i in range(1, proxies + 1)),
        tls=tls,
    )


def _read_layout(path: Path) -> Layout:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Layout)
    except msgspec.DecodeError as error:
        raise LayoutRefused(f"{path} is not a layout that this program wrote: {error}") from None


def plan(directory: Path, layout: Layout, flags: Sequence[str] = ()) -> ClusterRecord:
    """Return every process of the cluster with its command line; pids are 0 until it is started. `flags` are
    passed to the nodes. With TLS, this also creates the certificates."""
    if layout.tls:
        hosts = ("127.0.0.1", "localhost")
        nodes, proxies = (
            {server.name: hosts for server in group} for group in (layout.nodes, layout.proxies)
        )
        make_certificates(directory, layout.token, nodes, proxies)
    scheme = "https" if layout.tls else "http"
    initial_cluster = ",".join(f"{node.name}={scheme}://127.0.0.1:{node.peer_port}" for node in layout.nodes)
    endpoints = ",".join(f"127.0.0.1:{node.client_port}" for node in layout.nodes)
    cluster = ClusterRecord(
        nodes=tuple(
            NodeRecord(
                name=node.name,
                pid=0,
                client_url=f"{scheme}://127.0.0.1:{node.client_port}",
                peer_url=f"{scheme}://127.0.0.1:{node.peer_port}",
                data_dir=str(directory / node.name),
                log=str(directory / f"{node.name}.log"),
                argv=(*_node_argv(directory, node, initial_cluster, layout), *flags),
            )
            for node in layout.nodes
        ),
        proxies=tuple(
            ProxyRecord(
                name=proxy.name,
                pid=0,
                client_url=f"{scheme}://127.0.0.1:{proxy.port}",
                log=str(directory / f"{proxy.name}.log"),
                argv=programs.command(
                    "proxyd",
                    *("--endpoints", endpoints),
                    *("--listen-addr", f"127.0.0.1:{proxy.port}"),
                    *(proxy_flags(directory, proxy.name) if layout.tls else ()),
                ),
            )
            for proxy in layout.proxies
        ),
        tls=client_tls(directory) if layout.tls else None,
    )
    return spread(cluster, layout.round_trip_ms, layout.relay_ports) if layout.round_trip_ms else cluster


def _node_argv(directory: Path, node: NodeLayout, initial_cluster: str, layout: Layout) -> tuple[str, ...]:
    scheme = "https" if layout.tls else "http"
    client_url, peer_url = (f"{scheme}://127.0.0.1:{port}" for port in (node.client_port, node.peer_port))
    return programs.command(
        "raftd",
        *("--name", node.name),
        *("--data-dir", str(directory / node.name)),
        *("--listen-client-urls", client_url),
        *("--advertise-client-urls", client_url),
        *("--listen-peer-urls", peer_url),
        *("--initial-advertise-peer-urls", peer_url),
        *("--initial-cluster", initial_cluster),
        *("--initial-cluster-token", layout.token),
        *(node_flags(directory, node.name) if layout.tls else ()),
    )
