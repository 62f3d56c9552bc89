"""What a node does with clients that do not read their snapshot."""

from types import SimpleNamespace

import pytest
import trio

from raftd import config
from raftd.kv import TABLES
from raftd.services.admin.snapshots import Snapshots
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.snapshots.sender import STALLED_TEXT
from raftd.store import Store


class Client:
    """Reads this many parts of a snapshot, and then stalls."""

    deadline = None

    def __init__(self, parts):
        self.left = parts
        self.taken = b""

    async def send(self, part):
        if self.left == 0:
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


async def test_a_stalled_client_is_refused_the_rest(snapshots, monkeypatch):
    monkeypatch.setattr(config, "SNAPSHOT_MESSAGE_BYTES", 4096)
    patient = Client(-1)
    await snapshots.snapshot(rpc_pb2.SnapshotRequest(), patient)
    assert len(patient.taken) > 4096
    monkeypatch.setattr(config, "SNAPSHOT_STALLED_S", 0.0)
    stalled = Client(1)
    with pytest.raises(Status) as refused:
        await snapshots.snapshot(rpc_pb2.SnapshotRequest(), stalled)
    assert (refused.value.code, refused.value.text) == (errors.RESOURCE_EXHAUSTED, STALLED_TEXT)
    assert stalled.taken == patient.taken[:4096]
