import pytest
import trio

from clientctl.client import Client
from clientctl.tools.backup import config
from raftd.testing import Cluster
from tests.support.backup.uploading import Backup
from tests.support.processes.real_etcd import NEEDS_ETCD, start_etcd, until_it_serves
from tests.support.waiting import BOUND_S
from tests.unit.backup.model import ModelBackup, ModelCluster


@pytest.fixture
def backup(tmp_path, monkeypatch):
    """Its uploaders follow at once when the test moves the clock."""
    monkeypatch.setattr(config, "CLOCK_SETTLE_S", 0)
    return Backup(tmp_path)


@pytest.fixture
async def client():
    with Cluster() as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as client:
            yield client


@pytest.fixture(params=["raftd", pytest.param("etcd", marks=NEEDS_ETCD)])
def either(request, tmp_path):
    if request.param == "raftd":
        with Cluster() as cluster:
            yield cluster.endpoint
        return
    process, endpoint = start_etcd(tmp_path)
    try:
        trio.run(until_it_serves, endpoint)
        yield endpoint
    finally:
        process.kill()
        process.wait()


@pytest.fixture
async def model(tmp_path, monkeypatch, nursery):
    """A backup in memory. The test also needs `autojump_clock`."""

    async def at_once(work, *arguments, **options):
        await trio.lowlevel.checkpoint()
        return work(*arguments)

    # Simulated time would pass during a thread's work.
    for module in ("lineage", "uploader.attachment", "uploader.maintenance", "uploader.snapshots"):
        monkeypatch.setattr(f"clientctl.tools.backup.{module}.run_sync", at_once)
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(trio.from_thread, "check_cancelled", lambda: None)
    return ModelBackup(tmp_path, nursery)


@pytest.fixture
def cluster():
    """A model, at revision 2."""
    cluster = ModelCluster()
    cluster.put("first")
    return cluster
