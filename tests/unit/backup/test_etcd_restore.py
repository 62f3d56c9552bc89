"""A cluster starts from the directories that etcd's `snapshot restore` has written."""

import os
import shutil
import subprocess
import sys
from dataclasses import replace

import pytest
import trio

from raftd.lifecycle.restored_cluster import refuse_overlooked_restore, with_restored_address
from raftd.lifecycle.startup import _open_store
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import BootstrapHandshake, OtherOrigin
from raftd.shared.pb import rpc_pb2
from raftd.store import Member, StoreRefused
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


def restore(snapshot, directory, name="default", members=None, tool="etcd's"):
    program = (
        [shutil.which("etcdutl") or "etcdctl"] if tool == "etcd's" else [sys.executable, "-m", "clientctl"]
    )
    members = members or {name: "http://localhost:2380"}
    command = [*program, "snapshot", "restore", snapshot, f"--data-dir={directory}", f"--name={name}"]
    command.append("--initial-cluster=" + ",".join(map("=".join, members.items())))
    command.append(f"--initial-advertise-peer-urls={members[name]}")
    subprocess.run(command, check=True, capture_output=True, env=os.environ | {"ETCDCTL_API": "3"})


async def restore_member(snapshot, member, members, tool="etcd's"):
    configuration = member.configuration
    await trio.to_thread.run_sync(
        restore, snapshot, configuration.data_dir, configuration.name, members, tool
    )


@pytest.mark.parametrize("tool", ["etcd's", pytest.param("ours", marks=pytest.mark.slow)])
@pytest.mark.parametrize("flags", ["list nobody", "list earlier members, as kubeadm's do"])
async def test_a_restore_keeps_its_members(tmp_path, snapshot, tool, flags):
    async with serving(tmp_path, 2, started=0) as members:
        for count, member in enumerate(members.all, 1):
            await restore_member(snapshot, member, member.configuration.members, tool)
            listed = () if flags == "list nobody" else member.configuration.initial_cluster[:count]
            member.configuration = replace(member.configuration, initial_cluster=listed)
            members.start(member)
        await until(lambda: all(member.process.is_ready.is_set() for member in members.all))
        await members.all[0].put(b"key", b"newer")
        assert await members.all[1].get(b"key") == b"newer"
        first = members.all[0]
        for restarts in (False, True):
            if restarts:
                await first.stop()
                members.start(first)
                await first.process.is_ready.wait()
            # What `doctor` warns of: these flags would found a second cluster on an empty volume.
            assert first.server.core.configuration.unlisted(["n1", "n2"]) == ["n2"]
            assert first.server.core.configuration.auto_replace_after_s
        for member in members.all:
            await member.stop()


@pytest.mark.parametrize(
    ("listens", "advertises"), [("0.0.0.0:2380", "127.0.0.2:2380"), ("127.0.0.9:2380", "127.0.0.9:2380")]
)
def test_a_restored_member_keeps_its_address_until_it_moves(tmp_path, listens, advertises):
    (tmp_path / "RESTORED-MEMBERS").write_text("n1=http://127.0.0.2:2380,n2=http://127.0.0.3:2380")
    given = NodeConfiguration(name="n1", listen_peer_urls=(f"http://{listens}",))
    assert with_restored_address(given, tmp_path).members == {"n1": f"http://{advertises}"}


async def test_a_smaller_restore_does_not_start_beside_the_old_cluster(tmp_path, snapshot):
    async with serving(tmp_path, 3) as members:
        member = (await members.followers())[0]
        await member.stop()
        shutil.rmtree(member.configuration.data_dir)
        await restore_member(snapshot, member, {member.configuration.name: member.configuration.peer_urls[0]})
        member.may_be_refused = True
        members.start(member)
        await member.ended.wait()
        assert "where a cluster is still running" in member.refusal.text


async def test_a_restored_node_does_not_yield_to_the_old_cluster(tmp_path):
    """Even if the old leader dials it first, which makes an empty node join."""
    async with serving(tmp_path, 1) as members:
        listed = {**members.all[0].configuration.members, "n2": "http://127.0.0.1:1"}
        me = Member(7, "n2", (listed["n2"],), ())
        restored = BootstrapHandshake(
            "raftd-cluster", me, listed, restored_from=" restored from 12ab", keeps_restore=True
        )
        restored.dialled_as("8")
        assert not restored.has_seen_cluster
        with pytest.raises(OtherOrigin):
            await restored.form()


def test_a_restore_in_etcds_default_directory_is_not_overlooked(tmp_path, snapshot, monkeypatch):
    monkeypatch.chdir(tmp_path)
    restore(snapshot, "default.etcd")
    with pytest.raises(StoreRefused, match=r"use --data-dir .*default\.etcd"):
        refuse_overlooked_restore(NodeConfiguration())
    refuse_overlooked_restore(NodeConfiguration(data_dir=tmp_path / "default.etcd"))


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
    with pytest.raises(StoreRefused, match="contains etcd data"):
        _open_store(NodeConfiguration(data_dir=tmp_path / "data"))
