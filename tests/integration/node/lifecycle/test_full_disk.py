"""Servers whose disk another program fills (hazard 64)."""

from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from raftd import config
from raftd.lifecycle import startup
from raftd.monitoring.endpoints import NodeMonitoring
from raftd.services.admin.snapshots import Snapshots
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.snapshots.compact_copy import make_copy
from raftd.store import DiskFull
from tests.support.methods import MAINTENANCE
from tests.support.nodes.serving import Process, serving
from tests.support.volumes import FILE_SYSTEMS, mounted
from tests.support.waiting import until

VALUE = bytes(200_000)


@pytest.fixture(params=FILE_SYSTEMS)
def volume(request: pytest.FixtureRequest, tmp_path: Path):
    with mounted(tmp_path, request.param, 64) as volume:
        yield volume


async def test_members_serve_reads_and_resume_by_themselves(volume, monkeypatch) -> None:
    monkeypatch.setattr("raftd.store.flusher.FULL_DISK_RETRY_S", 0.01)
    monkeypatch.setattr("raftd.duties.space_alarm.SPACE_CHECK_S", 0.05)
    monkeypatch.setattr("raftd.store.applied_state.FLUSH_DELAY_MS", 1e9)
    async with serving(volume.path, 3) as members:
        leader, servers = await members.leader(), [member.server for member in members.all]
        await leader.put(b"key", VALUE)
        await until(lambda: len({it.node.tables.applied_revision for it in members.all}) == 1)
        volume.leave("blocks")
        with capture_logs() as logs:
            for member in members.all:
                member.node.tables.request_flush(member.node.tables.applied_index)
            await until(lambda: sum("stays in memory" in it["event"] for it in logs) == 3)
        await until(lambda: all(member.node.gates.lacks_space for member in members.all))
        for member in members.all:
            assert await member.get(b"key") == VALUE
            monitoring = NodeMonitoring(member.server.core.store)
            monitoring.show(member.node, member.server.services.metrics, member.server.membership)
            assert (await monitoring.pages.health(b"exclude=NOSPACE"))[0] == 200
        with pytest.raises(Status) as refused:
            await leader.put(b"more", b"value")
        assert refused.value.text == errors.NO_SPACE.text
        volume.free()
        await until(lambda: not any(member.node.gates.lacks_space for member in members.all))
        await leader.put(b"more", b"value")
        for member in members.all:
            await member.flush_tables()
            assert await member.get(b"key") == VALUE
        assert [member.server for member in members.all] == servers


@pytest.mark.parametrize(("resource", "left"), [("blocks", 10), ("inodes", 0)])
async def test_a_copy_that_runs_out_of_space_fails_alone(
    volume, monkeypatch, resource: str, left: int
) -> None:
    """The disk fills after the check, during a defragmentation, a snapshot for a member, and a backup."""
    monkeypatch.setattr("raftd.snapshots.compact_copy.missing_bytes", lambda *_: 0)
    monkeypatch.setattr(config, "DEFRAGMENT_GAIN_BYTES", -(1 << 40))
    async with serving(volume.path, 1) as members:
        (alone,) = members.all
        await alone.put(b"key", VALUE)
        await alone.flush_tables()
        store = alone.server.core.store
        files = set(store.files.iterdir())
        volume.leave(resource, left)
        with pytest.raises(Status, match="no space in data directory"):
            await alone.call(MAINTENANCE["Defragment"], rpc_pb2.DefragmentRequest())
        with pytest.raises(Status, match="no space in data directory"):
            make_copy(store)
        with pytest.raises(Status, match="no space in data directory"):
            await trio.to_thread.run_sync(Snapshots(None, alone.server.core.headers, store, int)._make)
        assert set(store.files.iterdir()) == files
        assert await alone.get(b"key") == VALUE


@pytest.mark.parametrize("resource", ["blocks", "inodes"])
async def test_a_start_says_what_is_missing(volume, resource: str) -> None:
    async with serving(volume.path, 1, started=0) as members:
        (alone,) = members.all
        volume.leave(resource)
        with pytest.raises(DiskFull, match={"blocks": "; 0 KiB", "inodes": "and 0 inodes"}[resource]):
            await startup.run(alone.configuration, Process())
        volume.free()
        members.start(alone)
        await alone.process.is_ready.wait()
        await alone.put(b"key", b"value")
        await alone.stop()
