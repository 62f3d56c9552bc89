"""`cluster.json`: the record of a local cluster's processes, for programs that use the cluster.

The launcher writes it once all processes serve, and a program that restarts a process updates its pid. The
launcher, the demo and the tests read it.
"""

import fcntl
import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from clientctl.files.output_file import write_output
from clientctl.tls import Tls


@dataclass(frozen=True, slots=True)
class NodeRecord:
    name: str
    pid: int
    client_url: str
    peer_url: str
    data_dir: str
    log: str
    argv: tuple[str, ...]
    relayed_url: str = ""
    """If the cluster simulates several sites: the URL for clients at the first site, which adds the network
    delay. `client_url` has no delay."""


@dataclass(frozen=True, slots=True)
class ProxyRecord:
    name: str
    pid: int
    client_url: str
    log: str
    argv: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """A cluster's processes. `tls` holds an admin client's certificates, or None for plaintext. `relay`
    delays the traffic between sites, if there are any."""

    nodes: tuple[NodeRecord, ...]
    proxies: tuple[ProxyRecord, ...]
    tls: Tls | None = None
    relay: ProxyRecord | None = None

    @property
    def processes(self) -> tuple[NodeRecord | ProxyRecord, ...]:
        return (*self.nodes, *self.proxies, *([self.relay] if self.relay else []))

    def with_pids(self, pids: Mapping[str, int]) -> ClusterRecord:
        """Return the record with these processes' pids replaced."""
        return replace(
            self,
            nodes=tuple(replace(node, pid=pids.get(node.name, node.pid)) for node in self.nodes),
            proxies=tuple(replace(proxy, pid=pids.get(proxy.name, proxy.pid)) for proxy in self.proxies),
            relay=self.relay and replace(self.relay, pid=pids.get(self.relay.name, self.relay.pid)),
        )

    def node(self, name: str) -> NodeRecord:
        """Return a node by name. Raises KeyError."""
        for node in self.nodes:
            if node.name == name:
                return node
        raise KeyError(name)


def record_path(directory: Path) -> Path:
    return directory / "cluster.json"


def read_record(directory: Path) -> ClusterRecord:
    """Read the record. Raises FileNotFoundError unless the cluster is serving."""
    document = json.loads(record_path(directory).read_text())
    relay = document.get("relay")
    processes = [*document["nodes"], *document["proxies"]]
    if relay:
        processes.append(relay)
    for process in processes:
        process["argv"] = tuple(process["argv"])
    return ClusterRecord(
        nodes=tuple(NodeRecord(**node) for node in document["nodes"]),
        proxies=tuple(ProxyRecord(**proxy) for proxy in document["proxies"]),
        tls=Tls(**document["tls"]) if document["tls"] else None,
        relay=ProxyRecord(**relay) if relay else None,
    )


def write_record(directory: Path, record: ClusterRecord) -> None:
    write_json(record_path(directory), asdict(record))


def replace_pid(directory: Path, name: str, pid: int) -> None:
    """Record a new pid for the process `name`. Raises FileNotFoundError, KeyError."""
    with _exclusive(directory):
        record = read_record(directory)
        if name not in {process.name for process in record.processes}:
            raise KeyError(name)
        write_record(directory, record.with_pids({name: pid}))


def write_json(path: Path, document: object) -> None:
    """Write a JSON file atomically."""
    write_output(path, (json.dumps(document, indent=2) + "\n").encode())


@contextmanager
def _exclusive(directory: Path) -> Iterator[None]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
