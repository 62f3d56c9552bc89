"""When `clientctl deliver` lets empty nodes found a cluster. Machines and servers are stand-ins."""

from dataclasses import dataclass, field

import pytest

from clientctl.main import run
from clientctl.tools.machines import delivery, remote
from clientctl.tools.machines.raftd_python.receiver import EMPTY, JOINING, MEMBER
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.members.survey import Survey
from raftd.shared.pb.table_pb2 import ServerReport


@dataclass
class Site:
    states: dict[str, str] = field(default_factory=dict)
    found: Survey = field(default_factory=Survey)
    started: list[str] = field(default_factory=list)

    def report(self, host, *, by_node):
        """Let a node or a proxy report a member at this host."""
        report = ServerReport()
        report.table.members.add(id=1, name="n1", peer_urls=[f"https://{host}:2380"])
        report.table.member_id = int(by_node)
        self.found.add("endpoint", [report])


@pytest.fixture
def site(directories, monkeypatch):
    site = Site()

    def ask(_connection, action, identity, _files):
        name = identity.split()[0]
        site.started += [name] * (action == "start")
        return remote.Reply(node=site.states.get(name, EMPTY))

    async def survey(_client):
        return site.found

    async def reconcile(*_, **__): ...

    monkeypatch.setattr(remote, "ask", ask)
    monkeypatch.setattr(Logins, "open", lambda *_: None)
    monkeypatch.setattr(Logins, "to", lambda *_: None)
    monkeypatch.setattr(delivery, "survey", survey)
    monkeypatch.setattr(delivery, "reconcile", reconcile)
    monkeypatch.setattr(delivery.Delivery, "_restart_nodes", lambda _: None)
    return site


@pytest.fixture
def starts_nodes(made, site):
    def starts_nodes(*flags):
        site.started.clear()
        status = run(["deliver", f"--dir={made}", *flags])
        assert status == (0 if site.started else 3)
        return "n1" in site.started

    return starts_nodes


def test_a_directory_founds_a_second_cluster_only_on_request(starts_nodes, capsys):
    assert starts_nodes()
    assert not starts_nodes()
    assert "give --new-cluster" in capsys.readouterr().out
    assert starts_nodes("--new-cluster")


def test_a_cluster_that_only_a_proxy_remembers_is_not_founded_again(site, starts_nodes):
    site.report("10.0.0.1", by_node=False)
    assert not starts_nodes()
    assert starts_nodes("--new-cluster")


def test_no_cluster_is_founded_beside_one_that_runs_elsewhere(site, starts_nodes):
    site.report("10.0.0.99", by_node=True)
    assert not starts_nodes("--new-cluster")


def test_a_node_that_waits_to_join_has_no_data(site, starts_nodes):
    site.states["n2"] = JOINING
    assert not starts_nodes()


def test_empty_nodes_are_started_beside_a_listed_one_with_data(site, starts_nodes):
    assert starts_nodes()
    site.states["n2"] = MEMBER
    assert starts_nodes()
    site.states.clear()
    site.report("10.0.0.1", by_node=True)
    assert starts_nodes()
