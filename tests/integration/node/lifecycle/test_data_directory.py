"""The path of a data directory comes to mean another one, or its data are damaged beyond its own repair."""

import shutil

import pytest
import trio

from raftd import config
from raftd.duties.member_changes import MemberChanges
from raftd.kv import TABLES
from raftd.lifecycle import startup
from raftd.monitoring.endpoints import NodeMonitoring
from raftd.store import DirectoryReplaced, Store
from raftd.store.files.directory import DATA_FILE, LOG_FILE, SNAPSHOT_FILE
from tests.integration.node.lifecycle.recoveries import start
from tests.support.nodes.growing import add, growing, join
from tests.support.nodes.serving import Process, serving
from tests.support.waiting import BOUND_S, until


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.mark.parametrize("noticed_by", ["check", "defragmentation"])
async def test_a_node_stops_and_leaves_a_volume_that_was_mounted_late_alone(
    tmp_path, monkeypatch, noticed_by
):
    monkeypatch.setattr("raftd.lifecycle.startup.CHECK_S", 0.01 if noticed_by == "check" else BOUND_S)
    monkeypatch.setattr(config, "DEFRAGMENT_GAIN_BYTES", 0)
    async with serving(tmp_path, 1) as members:
        (only,) = members.all
        path, volume = only.configuration.directory, tmp_path / "volume"
        await only.put(b"key", b"the only copy")
        await only.stop()
        path.rename(volume)
        before, process = contents(volume), Process()

        async def mount_late():
            await process.is_ready.wait()
            path.rename(tmp_path / "covered")
            volume.rename(path)
            if noticed_by == "defragmentation":
                await only.server.duties.defragmenter.defragment()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(mount_late)
            with pytest.raises(DirectoryReplaced, match="no longer the one that this node opened"):
                await startup.run(only.configuration, process)
        assert contents(path) == before
        await start(members, only)
        assert await only.get(b"key") == b"the only copy"


async def test_a_snapshot_that_was_staged_for_another_member_is_not_installed(tmp_path):
    async with serving(tmp_path, 1) as members:
        (only,) = members.all
        await only.put(b"key", b"the only copy")
        await only.stop()
        Store.open(tmp_path / "other", tables=TABLES).close()
        shutil.copy(tmp_path / "other" / DATA_FILE, only.configuration.directory / SNAPSHOT_FILE)
        await start(members, only)
        assert await only.get(b"key") == b"the only copy"
        assert not (only.configuration.directory / SNAPSHOT_FILE).exists()


@pytest.mark.slow
async def test_a_damaged_initial_member_is_told_of_the_members_that_have_joined_since(tmp_path):
    async with growing(tmp_path, 3) as members:
        first, second, third = members.all
        await join(members, second)
        await join(members, third)
        await first.put(b"key", b"value")
        await first.stop()
        (first.configuration.directory / LOG_FILE).write_bytes(b"damaged" * 1000)
        first.may_be_refused = True
        members.start(first)
        await first.ended.wait()
        assert "--restore" not in first.refusal.text
        listed = first.refusal.text.partition("--initial-cluster ")[2].split()[0]
        await start(members, first, initial_cluster=tuple(tuple(it.split("=")) for it in listed.split(",")))
        assert await first.get(b"key") == b"value"


async def test_a_joining_member_is_not_ready_until_it_votes(tmp_path, monkeypatch):
    async with growing(tmp_path, 2) as members:
        first, second = members.all
        with monkeypatch.context() as patch:
            patch.setattr(MemberChanges, "_caught_up_followers", lambda self: [])
            member_id = await add(first, second)
            await start(members, second)
            await second.get(b"key")
            monitoring = NodeMonitoring(second.server.core.store)
            monitoring.show(second.node, second.server.services.metrics, second.server.membership)
            assert await monitoring.pages.health(b"") == (
                503,
                '{"health":"false","reason":"joined: the member is not a voter yet"}',
            )
        await until(lambda: member_id in second.server.membership.cluster.voters)
        assert (await monitoring.pages.health(b""))[0] == 200
