"""A client's snapshot holds disk space only while its call lasts."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from raftd import config
from raftd.kv import TABLES
from raftd.services.admin.snapshots import Snapshots
from raftd.shared.pb import rpc_pb2
from raftd.store import Store


class Client:
    """Reads this many parts of a snapshot, and then stalls."""

    deadline = None

    def __init__(self, parts):
        self.left = parts
        self.taken = b""
        self.has_stalled = trio.Event()

    async def send(self, part):
        if self.left == 0:
            self.has_stalled.set()
            await trio.sleep_forever()
        self.left -= 1
        self.taken += part.blob


@pytest.fixture
def snapshots(tmp_path):
    async def read(*_):
        return None

    headers = SimpleNamespace(cluster_id=1, header=lambda revision: rpc_pb2.ResponseHeader(revision=revision))
    with Store.open(tmp_path, tables=TABLES) as store:
        yield Snapshots(SimpleNamespace(read_latest=read), headers, store, lambda: 1)


async def test_a_snapshot_that_is_cut_off_leaves_no_file_open(snapshots, monkeypatch, tmp_path):
    def open_files():
        paths = [os.path.realpath(it) for it in Path("/proc/self/fd").iterdir()]
        return {path for path in paths if path.startswith(str(tmp_path))}

    monkeypatch.setattr(config, "SNAPSHOT_MESSAGE_BYTES", 4096)
    before, patient, stalled = open_files(), Client(-1), Client(1)
    await snapshots.snapshot(rpc_pb2.SnapshotRequest(), patient)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(snapshots.snapshot, rpc_pb2.SnapshotRequest(), stalled)
        await stalled.has_stalled.wait()
        assert open_files() > before
        nursery.cancel_scope.cancel()
    assert stalled.taken == patient.taken[:4096]
    assert open_files() == before
