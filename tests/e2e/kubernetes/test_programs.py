"""Kubernetes itself: a control plane whose cluster loses members, or moves from etcd and back."""

import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from bench.clusters import process
from bench.clusters.certificates import CLIENT, client_tls
from raftd.shared.ports import PortGuard
from tests.e2e.kubernetes import faults
from tests.e2e.kubernetes.control_plane import PROGRAMS, ControlPlane
from tests.e2e.kubernetes.trial import Trial
from tests.support.processes.cluster import LocalCluster, running_cluster
from tests.support.processes.commands import run, run_python

pytestmark = [pytest.mark.processes, pytest.mark.needs("kubernetes")]

FAULTS_S = 30.0
KINDS = (
    *("/api/v1/namespaces", "/api/v1/pods", "/apis/apps/v1/deployments", "/apis/apps/v1/replicasets"),
    *("/apis/coordination.k8s.io/v1/leases", "/apis/example.org/v1/widgets"),
)


async def shown(plane: ControlPlane) -> dict[str, Any]:
    """Return the revisions of all objects but those that the API server changes by itself."""
    all_ = [(path, it["metadata"]) for path in KINDS for it in (await plane.ask("GET", path))["items"]]
    return {
        f"{path} {it.get('namespace')} {it['name']}": it["resourceVersion"]
        for path, it in all_
        if it.get("namespace") != "kube-system"
    }


async def assert_members_are_equal(cluster: LocalCluster) -> None:
    async with cluster.client(await cluster.leader()) as client:
        revision = (await client.get("k")).header.revision
    hashes = {}
    for name in cluster.names:
        async with cluster.client(name) as client:
            await client.get("k")  # from then on it has everything
            hashes[name] = (await client.hash_kv(cluster.address(name), revision=revision)).hash
    assert len(set(hashes.values())) == 1, hashes


async def restored(cluster: LocalCluster, directory: Path) -> dict[str, Any]:
    """What an API server shows on a new node that began with a snapshot of the cluster."""
    endpoint, tls = cluster.process(await cluster.leader()).client_url, cluster.record.tls
    assert tls is not None
    files = ["--cacert", str(tls.cacert), "--cert", str(tls.cert), "--key", str(tls.key)]
    path = str(directory / "snapshot")
    saved = await run_python("clientctl", "--endpoints", endpoint, *files, "snapshot", "save", path)
    assert saved.status == 0, saved
    async with single_server(directory, "raftd", path) as url:
        plane = ControlPlane(directory / "plane", [url])
        async with plane.running(controllers=False):
            return await shown(plane)


async def passed(seconds: float) -> None:
    """Wait this long, on a clock that keeps running while this process is descheduled."""
    end = time.monotonic() + seconds
    while (left := end - time.monotonic()) > 0:  # noqa: ASYNC110 - not Trio's clock here
        await trio.sleep(min(left, 1.0))


async def endure(directory: Path, endpoints: Sequence[str], seconds: float) -> Trial:
    """Run a control plane for this long while members fail, then check the resulting objects."""
    async with running_cluster(directory / "cluster", proxies=2, tls=True) as cluster:
        await cluster.until_serving()
        servers = [cluster.process(name).client_url for name in endpoints]
        plane = ControlPlane(directory / "plane", servers, client_tls(directory / "cluster", CLIENT))
        trial = Trial(plane, seed=1)
        async with plane.running(flags=["--etcd-compaction-interval=20s"]):
            await trial.prepare()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trial.work)
                nursery.start_soon(faults.happen, cluster, trial.note)
                await passed(seconds)
                nursery.cancel_scope.cancel()
            trial.note("end")
            await trial.until_all_is_there()
            await trial.assert_caches_are_right()
        plane = ControlPlane(directory / "again", servers, client_tls(directory / "cluster", CLIENT))
        async with plane.running(controllers=False):
            there = await shown(plane)
        await assert_members_are_equal(cluster)
        (directory / "restored").mkdir()
        again = await restored(cluster, directory / "restored")
        assert {key: again.get(key) for key in there} == there
    return trial


async def test_a_control_plane_outlives_members(tmp_path: Path) -> None:
    trial = await endure(tmp_path, ("n1", "n2", "n3", "p1", "p2"), FAULTS_S)
    assert trial.requests > 50


@pytest.mark.needs("etcdctl")
async def test_a_cluster_moves_here_and_back(tmp_path: Path) -> None:
    """From Debian's newest etcd by its snapshot, and back by ours: API servers show the same each time."""
    shows = []
    snapshot = ""
    for number, program in enumerate(("etcd", "raftd", "etcd")):
        directory = tmp_path / str(number)
        directory.mkdir()
        async with single_server(directory, program, snapshot) as url:
            plane = ControlPlane(directory / "plane", [url])
            async with plane.running(controllers=False):
                if not snapshot:
                    await Trial(plane, seed=2).prepare()
                shows.append(await shown(plane))
            snapshot = str(directory / "snapshot")
            saved = await run("etcdctl", "--endpoints", url, "snapshot", "save", snapshot)
            assert saved.status == 0, saved
    for later in shows[1:]:
        assert {key: later.get(key) for key in shows[0]} == shows[0]


@asynccontextmanager
async def single_server(directory: Path, program: str, snapshot: str) -> AsyncIterator[str]:
    """A server alone, an etcd or raftd, which begins with the snapshot if there is one. Yields its URL."""
    ports = PortGuard()
    client, peer = (f"http://127.0.0.1:{ports.take_free()}" for _ in range(2))
    data = str(directory / "data")
    flags = ["--name", "default", "--data-dir", data, "--initial-cluster-state", "new"]
    flags += ["--listen-client-urls", client, "--advertise-client-urls", client]
    flags += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
    flags += ["--initial-cluster", f"default={peer}"]
    argv = [str(PROGRAMS / "etcd")]
    if program == "raftd":
        argv = [sys.executable, "-m", "raftd"]
        flags += ["--restore", snapshot]
    elif snapshot:
        members = ["--initial-cluster", f"default={peer}", "--initial-advertise-peer-urls", peer]
        restored = await run(
            str(PROGRAMS / "etcdutl"), "snapshot", "restore", snapshot, "--data-dir", data, *members
        )
        assert restored.status == 0, restored
    server = process.start([*argv, *flags], directory / "log")
    try:
        yield client
    finally:
        await process.stop(server, 10.0)
        ports.close()


@pytest.mark.campaign
async def test_a_control_plane_for_long(tmp_path: Path, campaign_seconds: float) -> None:
    trial = await endure(tmp_path, ("p1", "p2"), campaign_seconds)
    print(trial.report())
