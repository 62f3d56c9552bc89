"""Migration: a raftd snapshot is restored into etcd, and an etcd snapshot into three raftd nodes."""

import re
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from bench.clusters import process
from raftd.shared.pb import rpc_pb2
from raftd.shared.ports import PortGuard
from tests.support.processes.cluster import lasting_cluster
from tests.support.processes.commands import run, run_python, until_text
from tests.support.waiting import BOUND_S
from tests.unit.kv.etcd import RealEtcd

pytestmark = [
    pytest.mark.processes,
    pytest.mark.needs("etcdctl", "etcd"),
]

ALL = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
V3 = {"ETCDCTL_API": "3"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with lasting_cluster(tmp_path_factory.mktemp("snapshot")) as running:
        yield running


async def etcdctl(*arguments):
    ended = await run("etcdctl", *arguments, environ=V3)
    assert ended.status == 0, ended
    return ended.stdout


async def hash_at(address, revision):
    said = await etcdctl("--endpoints", address, "endpoint", "hashkv", "--rev", str(revision))
    return said.split(",")[1].strip()


@pytest.mark.parametrize("server", ["p1", "n2"])
async def test_a_raftd_snapshot_restores_into_etcd(cluster, server, tmp_path):
    address = cluster.address(server)
    async with cluster.client(server) as client:
        for number in range(300):
            await client.put(b"%d" % (number % 40), b"%d" % number)
        compacted = (await client.put(b"a", b"")).header.revision
        await client.compact(compacted)
        await client.delete(b"7")
        revision = (await client.put(b"b", b"x" * 100_000)).header.revision
    snapshot, data = tmp_path / "snapshot.db", tmp_path / "etcd"
    await etcdctl("--endpoints", address, "snapshot", "save", str(snapshot))
    assert str(revision) in await etcdctl("snapshot", "status", str(snapshot))
    await etcdctl("snapshot", "restore", str(snapshot), "--data-dir", str(data))
    with RealEtcd(data) as etcd:
        assert etcd.call(ALL).count == 41
        assert await hash_at(etcd.address, revision) == await hash_at(cluster.address("n1"), revision)


async def test_clientctl_saves_the_same_and_says_the_same_of_it(cluster, tmp_path):
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    saved = await run_python("clientctl", "--endpoints", cluster.address("p1"), "snapshot", "save", str(ours))
    assert (saved.status, saved.stdout) == (0, f"Snapshot saved at {ours}\n"), saved
    await etcdctl("--endpoints", cluster.address("p1"), "snapshot", "save", str(theirs))
    assert ours.read_bytes() == theirs.read_bytes()
    for form in ("simple", "table", "json"):
        said = await run_python("clientctl", "snapshot", "status", str(ours), "-w", form)
        assert said.stdout == await etcdctl("snapshot", "status", str(ours), "-w", form)
    for bad in (tmp_path / "none", Path(__file__)):
        said = await run_python("clientctl", "snapshot", "status", str(bad))
        assert (said.status, said.stdout) == (3, "")
        assert f"{bad} is not a snapshot: " in said.stderr
    said = await run_python(
        "clientctl", "--endpoints", cluster.address("p1"), "snapshot", "save", str(tmp_path / "none" / "file")
    )
    assert (said.status, said.stderr.count("\n")) == (3, 1), said
    assert set(tmp_path.iterdir()) == {ours, theirs}


class Members:
    """raftd processes that form a cluster of these names."""

    def __init__(self, directory: Path, names: Sequence[str], ports: PortGuard) -> None:
        self._directory = directory
        self._ports = {name: (ports.take_free(), ports.take_free()) for name in names}
        self._started: list[subprocess.Popen[bytes]] = []

    def address(self, name: str) -> str:
        return f"127.0.0.1:{self._ports[name][0]}"

    def start(self, name: str, *flags: str) -> Path:
        """Return its log."""
        port, peer = self._ports[name]
        members = ",".join(f"{it}=http://127.0.0.1:{peer}" for it, (_, peer) in self._ports.items())
        own = [f"--name={name}", f"--data-dir={self._directory / name}", f"--initial-cluster={members}"]
        urls = [
            f"--listen-client-urls=http://127.0.0.1:{port}",
            f"--listen-peer-urls=http://127.0.0.1:{peer}",
        ]
        log = self._directory / f"{name}.log"
        self._started.append(process.start([sys.executable, "-m", "raftd", *own, *urls, *flags], log))
        return log

    async def stop(self) -> None:
        for child in self._started:
            await process.stop(child, BOUND_S)


@asynccontextmanager
async def members_of(directory: Path, *names: str) -> AsyncIterator[Members]:
    ports = PortGuard()
    members = Members(directory, names, ports)
    try:
        yield members
    finally:
        await members.stop()
        ports.close()


@pytest.fixture
async def saved(tmp_path):
    """A snapshot of an etcd, its revision, and HashKV there."""
    path = tmp_path / "snapshot.db"
    with RealEtcd() as etcd:
        etcd.call(rpc_pb2.LeaseGrantRequest(ID=77, TTL=1000))
        for number in range(100):
            lease = number % 2 * 77
            etcd.call(rpc_pb2.PutRequest(key=b"%d" % (number % 30), value=b"v%d" % number, lease=lease))
        etcd.call(rpc_pb2.DeleteRangeRequest(key=b"3"))
        revision = etcd.call(ALL).header.revision
        await etcdctl("--endpoints", etcd.address, "snapshot", "save", str(path))
        return path, revision, await hash_at(etcd.address, revision)


async def test_an_etcd_snapshot_restores_into_raftd(saved, tmp_path):
    snapshot, revision, expected = saved
    async with members_of(tmp_path, "n1", "n2", "n3") as members:
        logs = {name: members.start(name, f"--restore={snapshot}") for name in ("n1", "n2", "n3")}
        for name, log in logs.items():
            await until_text(log, '"event": "serving"')
            assert await hash_at(members.address(name), revision) == expected


async def test_clientctl_begins_members_with_a_snapshot(saved, tmp_path):
    snapshot, revision, expected = saved
    restore = ("clientctl", "snapshot", "restore", str(snapshot), "--data-dir")
    async with members_of(tmp_path, "n1", "n2") as members:
        for name in ("n1", "n2", "n2"):
            said = await run_python(*restore, str(tmp_path / name))
            assert (said.status, said.stderr) == (0, ""), said
        logs = [members.start(name) for name in ("n1", "n2")]
        for log in logs:
            await until_text(log, '"event": "serving"')
        assert await hash_at(members.address("n2"), revision) == expected
    said = await run_python(*restore, str(tmp_path / "n1"))
    assert (said.status, said.stderr.count("\n")) == (3, 1), said
    assert "n1 already contains a member's data: use an empty directory" in said.stderr


async def test_members_that_begin_differently_refuse_each_other(saved, tmp_path):
    async with members_of(tmp_path, "n1", "n2") as members:
        logs = [members.start("n1", f"--restore={saved[0]}"), members.start("n2")]
        for log in logs:  # the first to ask is refused by the other, which logs it too
            await until_text(log, "--initial-cluster-token 'raftd-cluster")
        for text in map(Path.read_text, logs):
            assert re.search(
                "'raftd-cluster restored from [0-9a-f]{16}', not 'raftd-cluster'"
                "|'raftd-cluster', not 'raftd-cluster restored from [0-9a-f]{16}'",
                text,
            )
            assert '"event": "serving"' not in text
