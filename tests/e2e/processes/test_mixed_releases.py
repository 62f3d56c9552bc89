"""Nodes, proxies and clients of the last release and of this one in one cluster, as during an upgrade."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path

import grpc
import pytest
import trio

from bench.clusters import process
from clientctl.errors import ReplyLost
from clientctl.requests import compare, put_request, range_request
from clientctl.sync import Client
from proto.rpc_pb2 import PutRequest
from proto.rpc_pb2_grpc import KVStub
from raftd.config import LARGE_REPLY_BYTES
from raftd.shared.ports import PortGuard
from tests.support.processes.commands import patient_environment
from tests.support.programs import LAST, unpack_release
from tests.support.retries import overwrite_and_retry
from tests.support.waiting import BOUND_S, block_until

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[3]
EARLY = "d6846621"
"""A commit whose nodes are below format level 10, and so cannot be mixed with this version's."""


class Mixture:
    """Three nodes and two proxies; `earlier` and `present` are the folders of the two releases."""

    def __init__(self, directory: Path, earlier: Path, ports: PortGuard) -> None:
        self.releases = self.earlier, self.present = earlier, ROOT
        self._directory = directory
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._ports = {
            name: (ports.take_free(), ports.take_free()) for name in ("n1", "n2", "n3", "p1", "p2")
        }
        self.addresses = {name: f"127.0.0.1:{port}" for name, (port, _) in self._ports.items()}

    def peer_url(self, name: str) -> str:
        return f"http://127.0.0.1:{self._ports[name][1]}"

    def start(self, release: Path, name: str, *more: str) -> None:
        port, peer_port = self._ports[name]
        nodes = [it for it in self._ports if it[0] == "n"]
        if name in nodes:
            members = ",".join(f"{it}={self.peer_url(it)}" for it in nodes)
            own = f"--listen-client-urls=http://127.0.0.1:{port} --listen-peer-urls=http://127.0.0.1:{peer_port}"
            flags = [f"--name={name}", f"--data-dir={self._directory / name}", *own.split()]
            argv = ["raftd", *flags, f"--initial-cluster={members}", *more]
        else:
            endpoints = ",".join(self.addresses[it] for it in nodes)
            argv = ["proxyd", f"--endpoints={endpoints}", f"--listen-addr=127.0.0.1:{port}"]
        argv = [sys.executable, "-P", "-m", *argv]  # not from the present folder
        self._running[name] = process.start(argv, self._directory / f"{name}.log", environ=of(release))

    def stop(self, name: str) -> None:
        stopped = self._running.pop(name)
        stopped.terminate()
        assert stopped.wait(BOUND_S) == 0

    def refusal(self, name: str) -> str:
        """Wait for a program that does not start, and return its log."""
        assert self._running.pop(name).wait(BOUND_S) != 0
        return (self._directory / f"{name}.log").read_text()

    def stop_all(self) -> None:
        for name in list(self._running):
            self.stop(name)

    def run(self, release: Path, name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        flags = ["--endpoints", self.addresses[name], f"--timeout={BOUND_S}s", f"--dial-timeout={BOUND_S}s"]
        argv = [sys.executable, "-P", "-m", "clientctl", *flags, *arguments]
        return subprocess.run(
            argv,
            env=of(release),
            cwd=release,
            capture_output=True,
            text=True,
            timeout=BOUND_S,
            check=False,
        )

    def command(self, release: Path, name: str, *arguments: str) -> str:
        done = self.run(release, name, *arguments)
        assert done.returncode == 0, (release.name, name, arguments, done.stderr)
        return done.stdout.strip()

    def check(self, stage: str) -> None:
        """Clients of both releases write and read, one of them at each server."""
        for number, (release, name) in enumerate(zip(cycle(self.releases), self.addresses, strict=False)):
            value = f"{stage}-{number}"
            self.command(release, name, "put", "key", value)
            assert self.command(release, name, "get", "key", "--print-value-only") == value
            self._update(name, value)
            with grpc.insecure_channel(self.addresses[name]) as channel:  # a node writes for such a client
                KVStub(channel).Put(PutRequest(key=b"stock"), timeout=BOUND_S, wait_for_ready=True)

    def _update(self, name: str, value: str) -> None:
        """As Kubernetes writes: it succeeds once, and then gets the key instead."""
        with Client([self.addresses[name]], timeout=BOUND_S) as client:
            update = (
                [compare("key", "value", "=", value)],
                [put_request("key", "new")],
                [range_request("key")],
            )
            done, refused = client.txn(*update), client.txn(*update)
        assert (done.succeeded, refused.succeeded) == (True, False)
        (found,) = refused.responses[0].response_range.kvs
        assert (found.value, found.mod_revision) == (b"new", done.header.revision)


def of(release: Path) -> dict[str, str]:
    """The environment in which a program of that release runs."""
    return {**patient_environment(), "PYTHONPATH": str(release)}


@pytest.fixture(params=[LAST])
def mixture(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Mixture]:
    earlier = unpack_release(request.param, tmp_path)
    with ExitStack() as stack:
        ports = PortGuard()
        stack.callback(ports.close)
        made = Mixture(tmp_path, earlier, ports)
        stack.callback(made.stop_all)
        yield made


@pytest.mark.parametrize("leader", ["n1", "n3"], ids=["earlier", "present"])
def test_a_rolling_upgrade(mixture: Mixture, leader: str) -> None:
    for release, names in ((mixture.earlier, ("n1", "n2", "p1")), (mixture.present, ("n3", "p2"))):
        for name in names:
            mixture.start(release, name)
    with Client([mixture.addresses[name] for name in ("n1", "n2", "n3")], timeout=BOUND_S) as client:
        client.put("key", "formed")
        mixture.command(mixture.present, "p2", "move-leader", f"{voters(client)[leader]:x}")
    mixture.check("first")
    for name in ("n1", "n2"):
        mixture.stop(name)
        mixture.start(mixture.present, name)
        mixture.check(name)


@pytest.mark.parametrize("mixture", [EARLY], indirect=True)
def test_an_early_checkout_is_refused_and_upgrades_with_all_members_stopped(mixture, tmp_path):
    for name in mixture.addresses:
        mixture.start(mixture.earlier, name)
    mixture.command(mixture.earlier, "p1", "put", "kept", "early")
    mixture.stop("n3")
    mixture.start(mixture.present, "n3")
    logs = [tmp_path / "n1.log", tmp_path / "n3.log"]
    block_until(lambda: all("stop all members, upgrade them" in log.read_text() for log in logs))
    mixture.stop_all()
    for name in mixture.addresses:
        mixture.start(mixture.present, name)
    assert mixture.command(mixture.present, "n3", "get", "kept") == "kept\nearly"


def test_a_rolling_upgrade_with_authentication(mixture: Mixture) -> None:
    """Between restarts it waits as rolling-restart.sh does, without a user."""
    for name in mixture.addresses:
        mixture.start(mixture.present if name == "p2" else mixture.earlier, name)
    for line in ("user add root:secret", "user grant-role root root", "auth enable"):
        mixture.command(mixture.earlier, "p1", *line.split())
    for name in ("n1", "n2", "n3"):
        assert (
            mixture.command(mixture.present, name, "endpoint", "caught-up", "--cluster").count("caught up")
            == 3
        )
        mixture.stop(name)
        mixture.start(mixture.present, name)
        mixture.command(mixture.present, "p2", "--user=root:secret", "put", "key", name)
        assert mixture.command(mixture.earlier, "p1", "--user=root:secret", "get", "key") == f"key\n{name}"
        assert mixture.command(mixture.present, name, "--user=root:secret", "get", "key") == f"key\n{name}"


def voters(client: Client) -> dict[str, int]:
    return {member.name: member.ID for member in client.member_list().members if not member.isLearner}


@pytest.mark.parametrize("majority", ["earlier", "present"])
def test_a_member_of_the_other_release_founds_leaves_and_joins(mixture, tmp_path, majority):
    most, other = mixture.releases if majority == "earlier" else mixture.releases[::-1]
    for name, release in ("n1", most), ("n2", most), ("n3", other):
        mixture.start(release, name)
    with Client([mixture.addresses["n1"], mixture.addresses["n2"]], timeout=BOUND_S) as client:

        def remove_while_stopped() -> None:
            """The node then learns of its removal from a refusal, and not from its log."""
            mixture.stop("n3")
            mixture.command(other, "n1", "member", "remove", f"{voters(client)['n3']:x}")

        def add_again() -> None:
            mixture.command(other, "n2", "member", "add", "n3", f"--peer-urls={mixture.peer_url('n3')}")
            block_until(lambda: "n3" in voters(client))
            assert mixture.command(most, "n3", "get", "key", "--print-value-only") == "formed"

        mixture.command(most, "n3", "put", "key", "formed")
        remove_while_stopped()
        mixture.start(other, "n3")
        assert "this member was removed" in mixture.refusal("n3")
        mixture.start(other, "n3", "--rejoin-if-removed")
        block_until((tmp_path / "n3/FORMER-MEMBER").exists)
        add_again()

        remove_while_stopped()
        shutil.rmtree(tmp_path / "n3")
        mixture.start(other, "n3")  # as an initial member, until the others say that the cluster exists
        add_again()


@pytest.mark.parametrize("nodes", ["earlier", "present"])
def test_clients_and_proxies_of_both_releases_get_the_same_answers(mixture, nodes):
    for name in ("n1", "n2", "n3"):
        mixture.start(getattr(mixture, nodes), name)
    mixture.start(mixture.earlier, "p1")
    mixture.start(mixture.present, "p2")
    large = bytes(LARGE_REPLY_BYTES // 2)
    for name in ("n1", "p1", "p2"):
        endpoints = [mixture.addresses[name]]
        with Client(endpoints, timeout=BOUND_S) as client:
            for number in range(3):
                client.put(f"large/{number}", large)
        refusals = set()
        for release in mixture.releases:
            mixture.command(release, name, "put", "large/writer", release.name)
            values = mixture.command(release, name, "get", "large/", "--prefix", "--print-value-only")
            assert values.split("\n") == [*[large.decode()] * 3, release.name]
            refused = mixture.run(release, name, "put", "key", "value", "--lease=abc")
            refusals.add((refused.returncode, refused.stderr))
        assert refusals == {(3, "Error: etcdserver: requested lease not found\n")}
        with pytest.raises(ReplyLost):
            trio.run(overwrite_and_retry, mixture.addresses[name], "large/0")


def test_a_member_can_go_back_to_an_earlier_release(mixture):
    for name in mixture.addresses:
        mixture.start(mixture.present, name)
    mixture.check("present")
    for name in ("n1", "n2", "p1"):
        mixture.stop(name)
        mixture.start(mixture.earlier, name)
    mixture.check("back")


def test_clients_outlive_the_restore_of_a_mixed_cluster(mixture, tmp_path):
    nodes = {"n1": mixture.earlier, "n2": mixture.earlier, "n3": mixture.present}
    for name, release in {**nodes, "p1": mixture.earlier}.items():
        mixture.start(release, name)
    with ExitStack() as stack:
        clients = [stack.enter_context(Client([mixture.addresses["p1"]], timeout=BOUND_S)) for _ in range(8)]
        for client in clients:
            client.put("before", "x")
        mixture.command(mixture.present, "n3", "snapshot", "save", str(tmp_path / "backup.db"))
        for name in nodes:
            mixture.stop(name)
            shutil.rmtree(tmp_path / name)
        for name, release in nodes.items():
            mixture.start(release, name, f"--restore={tmp_path / 'backup.db'}", "--bump-revision=auto")
        clients[0].get("before")
        written = {}
        for number, client in enumerate(clients[::-1] * 3):
            written[b"after/%d" % number] = client.put(f"after/{number}", "x").header.revision
        assert {kv.key: kv.mod_revision for kv in client.get("after/", prefix=True).kvs} == written
