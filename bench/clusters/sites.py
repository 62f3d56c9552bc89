"""Spreads a planned cluster, ours or etcd's, over sites: one per node, with the proxies and clients at the
first. All traffic between sites passes through `bench.clusters.delay_relay`."""

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from bench.clusters import programs
from bench.clusters.records import ClusterRecord, ProxyRecord
from raftd.shared.ports import PortGuard
from raftd.shared.settings.hosts import split_address

DEFAULT_TIMERS_UP_TO_MS: Final = 75
"""The longest round trip at which the nodes keep their default heartbeat and election timeout. Above it, they
get the values that the manual advises."""

_FLAGS_WITH_REMOTE_ADDRESSES: Final = (
    "--advertise-client-urls",
    "--initial-advertise-peer-urls",
    "--initial-cluster",
    "--endpoints",
)


def relay_ports(nodes: int, guard: PortGuard) -> tuple[int, ...]:
    """Reserve a port for each node's peer port, and for each client port but the first."""
    return tuple(guard.take_free() for _ in range(2 * nodes - 1))


def spread(cluster: ClusterRecord, round_trip_ms: float, ports: Sequence[int]) -> ClusterRecord:
    """Return the cluster with this round trip between any two sites. `ports` are from `relay_ports`."""
    urls = [node.peer_url for node in cluster.nodes] + [node.client_url for node in cluster.nodes[1:]]
    relays = {str(split_address(url)[1]): str(port) for url, port in zip(urls, ports, strict=True)}

    def relayed(addresses: str) -> str:
        """Replace each port in `addresses` by the port of its relay, if it has one."""
        return re.sub(r"(?<=:)\d+", lambda port: relays.get(port[0], port[0]), addresses)

    def rewritten(argv: tuple[str, ...]) -> tuple[str, ...]:
        # Pair each argument with the one before it, which is its flag.
        flags = ("", *argv)
        return tuple(
            relayed(argument) if flag in _FLAGS_WITH_REMOTE_ADDRESSES else argument
            for flag, argument in zip(flags, argv, strict=False)
        )

    timers: tuple[str, ...] = ()
    if round_trip_ms > DEFAULT_TIMERS_UP_TO_MS:
        heartbeat_ms = 10 * math.ceil(round_trip_ms / 10)
        timers = (f"--heartbeat-interval={heartbeat_ms}", f"--election-timeout={10 * heartbeat_ms}")
    links = [f"{relay}={port}" for port, relay in relays.items()]
    return replace(
        cluster,
        nodes=tuple(
            replace(node, argv=(*rewritten(node.argv), *timers), relayed_url=relayed(node.client_url))
            for node in cluster.nodes
        ),
        proxies=tuple(replace(proxy, argv=rewritten(proxy.argv)) for proxy in cluster.proxies),
        relay=ProxyRecord(
            name="relay",
            pid=0,
            client_url="",
            log=str(Path(cluster.nodes[0].log).with_name("relay.log")),
            argv=programs.command("bench.clusters.delay_relay", str(round_trip_ms), *links),
        ),
    )
