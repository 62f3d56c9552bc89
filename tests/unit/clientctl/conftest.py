"""Fixtures: `clientctl` with a server in memory, and with a real etcd."""

import os
import sys
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import trio

from clientctl.sync import Client
from raftd.testing import Cluster
from tests.support.processes.real_etcd import NEEDS_ETCD, Clientctl, Etcd, start_etcd, until_it_serves
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.command_line import CommandLine
from tests.unit.clientctl.servers import Network, Node, Store, connect_only_to


@pytest.fixture(params=["sessions", "etcd"])
def clientctl(
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    capfdbinary: pytest.CaptureFixture[bytes],
) -> CommandLine:
    for name in os.environ:
        if name.startswith(("CLIENTCTL_", "ETCDCTL_")):
            monkeypatch.delenv(name)
    node = Node(Store(), sessions=request.param == "sessions")
    network = Network({"127.0.0.1:2379": node, "127.0.1.1:1": node})
    connect_only_to(network, monkeypatch)
    return CommandLine(node, monkeypatch, capfdbinary)


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Etcd, Etcd]]:
    """Start two etcds: etcdctl uses the first one, clientctl the second one."""
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("CLIENTCTL_", "ETCD"))
    }
    processes, found = [], []
    try:
        for name in ("etcdctl", "clientctl"):
            process, endpoint = start_etcd(tmp_path_factory.mktemp(name))
            processes.append(process)
            trio.run(until_it_serves, endpoint)
            tool = ["etcdctl"] if name == "etcdctl" else [sys.executable, "-m", "clientctl.main"]
            variables = {"ETCDCTL_API": "3", f"{name.upper()}_ENDPOINTS": endpoint}
            kind = Etcd if name == "etcdctl" else Clientctl
            found.append(kind(endpoint, tool, {**environment, **variables}))
        yield found[0], found[1]
    finally:
        for process in processes:
            process.kill()
            process.wait()


@pytest.fixture(scope="module", params=["raftd", pytest.param("etcd", marks=NEEDS_ETCD)])
def endpoint_of_either(request, tmp_path_factory):
    """The address of a real server: one of ours, then an etcd."""
    if request.param == "raftd":
        with Cluster() as cluster:
            yield cluster.endpoint
        return
    process, endpoint = start_etcd(tmp_path_factory.mktemp("etcd"))
    try:
        trio.run(until_it_serves, endpoint)
        yield endpoint
    finally:
        process.kill()
        process.wait()


@pytest.fixture
def either(endpoint_of_either):
    """That server, like a `Cluster`, with a blocking client as `other`. Its keys are deleted afterwards."""
    with Client(endpoint_of_either, timeout=BOUND_S) as other:
        yield SimpleNamespace(endpoints=[endpoint_of_either], other=other)
        other.delete(all_keys=True)


@pytest.fixture
def at_either(either, monkeypatch, capfdbinary):
    """Runs commands in this process, against that server."""
    monkeypatch.setenv("CLIENTCTL_ENDPOINTS", either.endpoints[0])
    monkeypatch.setenv("CLIENTCTL_COMMAND_TIMEOUT", f"{BOUND_S}s")
    return CommandLine(None, monkeypatch, capfdbinary)
