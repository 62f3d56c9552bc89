"""A cluster starts from the directories that etcd's `snapshot restore` has written."""

import os
import shutil
import subprocess

import pytest
import trio

from raftd.lifecycle.startup import _open_store
from raftd.options import NodeConfiguration
from raftd.shared.pb import rpc_pb2
from raftd.store import StoreRefused
from tests.support.backup.snapshots import saved
from tests.support.kv.replica import Replica
from tests.support.nodes.serving import serving
from tests.support.waiting import until

pytestmark = pytest.mark.needs("etcdctl")


@pytest.fixture
def snapshot(tmp_path):
    replica = Replica()
    replica.call(rpc_pb2.PutRequest(key=b"key", value=b"saved"))
    saved(replica, tmp_path / "snapshot")
    return tmp_path / "snapshot"


def restore(snapshot, directory, name="default"):
    program = shutil.which("etcdutl") or "etcdctl"
    command = [program, "snapshot", "restore", snapshot, f"--data-dir={directory}", f"--name={name}"]
    command.append(f"--initial-cluster={name}=http://localhost:2380")
    subprocess.run(command, check=True, capture_output=True, env=os.environ | {"ETCDCTL_API": "3"})


async def test_the_members_start_with_the_restored_data_once(tmp_path, snapshot):
    async with serving(tmp_path, 2, started=0) as members:
        for member in members.all:  # the files differ, by the member's name
            await trio.to_thread.run_sync(
                restore, snapshot, member.configuration.data_dir, member.configuration.name
            )
        for value in (b"saved", b"newer"):
            for member in members.all:
                members.start(member)
            await until(lambda: all(member.process.is_ready.is_set() for member in members.all))
            assert [await member.get(b"key") for member in members.all] == [value, value]
            await members.all[0].put(b"key", b"newer")
            for member in members.all:
                await member.stop()
    (tmp_path / "n1/member.imported").rename(tmp_path / "n1/member")
    with pytest.raises(StoreRefused, match="both a member's data and a snapshot"):
        _open_store(members.all[0].configuration)


def test_a_directory_that_etcd_has_used_is_refused(tmp_path, snapshot):
    """Its log may have writes that its database lacks."""
    restore(snapshot, tmp_path / "data")
    (log,) = (tmp_path / "data/member/wal").glob("*.wal")
    with log.open("r+b") as file:
        written = len(file.read(1 << 16).rstrip(b"\0"))
        file.seek(-written % 8 + written)
        entry = b"\x08\x02" + bytes(6)
        file.write(len(entry).to_bytes(8, "little") + entry)
    with pytest.raises(StoreRefused, match="holds the data of an etcd"):
        _open_store(NodeConfiguration(data_dir=tmp_path / "data"))
