"""A cluster with each node in its own network namespace, for real network partitions.

A veth pair connects each node to a bridge in a hub namespace, where this process and the proxies run. To
partition a node, its bridge port is disabled: packets are dropped in both directions, and no connection is
reset. Only namespaces created by this process are modified, never the original one.
"""

import ctypes
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.clusters import programs
from bench.clusters.certificates import client_tls, make_certificates, node_flags, proxy_flags
from bench.clusters.cluster_under_test import ClusterFailed, ClusterUnderTest
from bench.clusters.records import ClusterRecord, NodeRecord, ProxyRecord

CLONE_NEWNET = 0x40000000
CLIENT_PORT, PEER_PORT, PROXY_PORT = 2379, 2380, 5379
HUB_ADDRESS = "10.77.0.254"
PORT_DISABLED, PORT_FORWARDING = "0", "3"
COMMAND_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class Network:
    """The namespaces of one run. Node i, counted from 1, is at 10.77.0.i."""

    run: str
    nodes: int

    @property
    def hub(self) -> str:
        return f"bench-{self.run}-hub"

    def namespace(self, number: int) -> str:
        return f"bench-{self.run}-n{number}"

    @staticmethod
    def address(number: int) -> str:
        return f"10.77.0.{number}"

    @property
    def prefixes(self) -> dict[str, Sequence[str]]:
        """The wrapper command that starts each node in its namespace. `ip netns exec` keeps the pid."""
        ip = shutil.which("ip")
        assert ip is not None
        return {f"n{number}": (ip, "netns", "exec", self.namespace(number)) for number in self._numbers}

    @property
    def _numbers(self) -> range:
        return range(1, self.nodes + 1)

    def make(self) -> None:
        """Create the namespaces and links. Raises ClusterFailed."""
        run_tool("ip", "netns", "add", self.hub)
        _ip_in(self.hub, "link", "set", "lo", "up")
        _ip_in(self.hub, "link", "add", "br0", "type", "bridge")
        _ip_in(self.hub, "addr", "add", f"{HUB_ADDRESS}/24", "dev", "br0")
        _ip_in(self.hub, "link", "set", "br0", "up")
        for number in self._numbers:
            inner = self.namespace(number)
            run_tool("ip", "netns", "add", inner)
            _ip_in(inner, "link", "set", "lo", "up")
            port = f"port{number}"
            _ip_in(inner, "link", "add", "eth0", "type", "veth", "peer", "name", port, "netns", self.hub)
            _ip_in(inner, "addr", "add", f"{self.address(number)}/24", "dev", "eth0")
            _ip_in(inner, "link", "set", "eth0", "up")
            _ip_in(self.hub, "link", "set", port, "master", "br0")
            _ip_in(self.hub, "link", "set", port, "up")

    def remove(self) -> None:
        """Remove whichever namespaces were created."""
        for name in (self.hub, *map(self.namespace, self._numbers)):
            subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)

    def set_port(self, node: str, state: str) -> None:
        run_tool(
            "bridge", "-n", self.hub, "link", "set", "dev", f"port{node.removeprefix('n')}", "state", state
        )

    def plan(self, directory: Path, proxies: int) -> ClusterRecord:
        """Plan a cluster on these addresses, and create its certificates, which non-loopback addresses
        require. Pids are 0 until it is started."""
        hosts = {f"n{i}": [self.address(i)] for i in self._numbers}
        make_certificates(
            directory, f"bench-{self.run}", hosts, {f"p{i + 1}": ["127.0.0.1"] for i in range(proxies)}
        )
        peers = ",".join(f"n{i}=https://{self.address(i)}:{PEER_PORT}" for i in self._numbers)
        endpoints = ",".join(f"{self.address(i)}:{CLIENT_PORT}" for i in self._numbers)
        return ClusterRecord(
            nodes=tuple(self._node(directory, number, peers) for number in self._numbers),
            proxies=tuple(
                ProxyRecord(
                    name=f"p{i + 1}",
                    pid=0,
                    client_url=f"https://127.0.0.1:{PROXY_PORT + i}",
                    log=str(directory / f"p{i + 1}.log"),
                    argv=programs.command(
                        *("proxyd", "--endpoints", endpoints),
                        *("--listen-addr", f"127.0.0.1:{PROXY_PORT + i}"),
                        *proxy_flags(directory, f"p{i + 1}"),
                    ),
                )
                for i in range(proxies)
            ),
            tls=client_tls(directory),
        )

    def _node(self, directory: Path, number: int, peers: str) -> NodeRecord:
        name = f"n{number}"
        client_url = f"https://{self.address(number)}:{CLIENT_PORT}"
        peer_url = f"https://{self.address(number)}:{PEER_PORT}"
        return NodeRecord(
            name=name,
            pid=0,
            client_url=client_url,
            peer_url=peer_url,
            data_dir=str(directory / name),
            log=str(directory / f"{name}.log"),
            argv=programs.command(
                *("raftd", "--name", name, "--data-dir", str(directory / name)),
                *("--listen-client-urls", client_url, "--advertise-client-urls", client_url),
                *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url),
                *("--initial-cluster", peers, "--initial-cluster-token", f"bench-{self.run}"),
                *node_flags(directory, name),
            ),
        )


class Partition:
    """The fault that cuts the leader off from its peers, the proxies and this process."""

    def __init__(self, network: Network) -> None:
        self._network = network

    def inject(self, cluster: ClusterUnderTest, leader: str) -> None:
        self._network.set_port(leader, PORT_DISABLED)

    async def heal(self, cluster: ClusterUnderTest, leader: str) -> None:
        self._network.set_port(leader, PORT_FORWARDING)


def check_possible() -> None:
    """Raise ClusterFailed if root privileges or a required tool are missing."""
    if os.geteuid() != 0:
        raise ClusterFailed("--fault partition needs root, because it creates network namespaces")
    for tool in ("ip", "bridge"):
        if shutil.which(tool) is None:
            raise ClusterFailed(f"--fault partition needs `{tool}`: sudo apt-get install iproute2")


@contextmanager
def network(nodes: int) -> Iterator[Network]:
    """Create the namespaces and move this process into the hub. Raises ClusterFailed.

    Enter this before starting any thread, because existing threads would stay in the old namespace.
    """
    check_possible()
    namespaces = Network(secrets.token_hex(3), nodes)
    try:
        namespaces.make()
        _enter_namespace(namespaces.hub)
        yield namespaces
    finally:
        namespaces.remove()


def _enter_namespace(namespace: str) -> None:
    descriptor = os.open(f"/run/netns/{namespace}", os.O_RDONLY | os.O_CLOEXEC)
    try:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.setns(descriptor, CLONE_NEWNET) != 0:
            raise ClusterFailed(f"cannot enter {namespace}: {os.strerror(ctypes.get_errno())}")
    finally:
        os.close(descriptor)


def _ip_in(namespace: str, *arguments: str) -> None:
    run_tool("ip", "-n", namespace, *arguments)


def run_tool(*argv: str) -> None:
    """Run a program to completion. Raises ClusterFailed."""
    result = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT_S)
    if result.returncode != 0:
        raise ClusterFailed(f"`{' '.join(argv)}` failed: {result.stderr.strip()}")
