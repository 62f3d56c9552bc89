"""A recovery happens or fails, takes no revision back, and deletes no last copy."""

import lzma
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from raftd.backup import revision_bump
from raftd.backup.restore import fill_from
from raftd.backup.restore import restore as restore_store
from raftd.kv import TABLES
from raftd.lifecycle import offline_snapshot
from raftd.shared.first_revision import FALLBACK_BUMP
from raftd.store import Store
from raftd.store.errors import StoreRefused
from tests.integration.node.lifecycle.member_changes import CLUSTER
from tests.integration.node.lifecycle.recoveries import crash, force, restore, save
from tests.support.archives import unpack
from tests.support.nodes.growing import add
from tests.support.nodes.serving import serving
from tests.support.programs import TESTS
from tests.support.waiting import until


async def is_refused(members, member, **options):
    member.configuration, member.may_be_refused = replace(member.configuration, **options), True
    members.start(member)
    await until(lambda: member.ended.is_set() or member.process.is_ready.is_set())
    if member.ended.is_set():
        return "was not restored from" in member.refusal.text
    await crash(member)
    return False


async def test_a_member_with_data_accepts_only_the_restore_that_made_them(tmp_path):
    async with serving(tmp_path, 1) as members:
        (only,) = members.all
        used = await save(members)
        await only.put(b"key", b"value")
        other, absent = await save(members, "other.db"), tmp_path / "absent.db"
        await crash(only)
        assert [await is_refused(members, only, restore=it) for it in (used, absent)] == [True, True]
        await restore(members, used, bumps=True)
        nightly = await save(members, "nightly.db")
        await crash(only)
        copy = used.copy(tmp_path / "copy.db")
        refusals = [await is_refused(members, only, restore=it) for it in (used, copy, other, absent)]
        assert refusals == [False, False, True, True]
        used.unlink()
        assert not await is_refused(members, only, restore=used)
        nightly.copy(used)
        assert [await is_refused(members, only, restore=it) for it in (used, nightly)] == [False, True]
        other.copy(used)
        assert await is_refused(members, only, restore=used)
        (only.configuration.directory / "RESTORED-FROM").unlink()  # as after a restore by 0.3.0
        refusals = [await is_refused(members, only, restore=it) for it in (copy, absent, other)]
        assert refusals == [False, False, True]


def test_a_node_that_0_4_0_has_restored_still_knows_its_snapshot(tmp_path):
    unpack(TESTS / "releases/6f72f750-restored.tar.xz", tmp_path)
    with Store.open(tmp_path / "restored", tables=TABLES) as store, capture_logs() as log:
        restore_store(store, tmp_path / "backup.db")
        assert "it was already applied when this node first started" in log[-1]["event"]
        with pytest.raises(StoreRefused, match="was not restored from"):
            restore_store(store, tmp_path / "absent.db")


def test_a_snapshot_that_0_4_0_has_taken_from_a_backup_is_bumped_beyond_all_of_it(tmp_path, monkeypatch):
    """The snapshot has revision 193, and the backup ends at 234. The clock is too early to count."""
    snapshot = tmp_path / "earlier.db"
    snapshot.write_bytes(lzma.decompress((TESTS / "releases/6f72f750-earlier.db.xz").read_bytes()))
    monkeypatch.setattr(revision_bump, "time", SimpleNamespace(time=lambda: 0))
    with Store.open(tmp_path / "restored", tables=TABLES) as store:
        fill_from(store, snapshot, bump_revision=revision_bump.BUMP_REVISION_AUTO)
        assert revision_bump.proposed_revision(store) == 234 + FALLBACK_BUMP


@pytest.mark.parametrize("is_restored", [False, True])
async def test_a_joining_member_says_that_restore_was_used_only_if_it_was(tmp_path, is_restored):
    async with serving(tmp_path, 1) as members:
        snapshot = await save(members)
    with Store.open(tmp_path / "joining", tables=TABLES) as store, capture_logs() as log:
        if is_restored:
            fill_from(store, snapshot)
        store.join(CLUSTER, 1)
        restore_store(store, snapshot)
    assert "no effect" in log[-1]["event"]
    assert ("it was already applied" in log[-1]["event"]) == is_restored


@pytest.mark.parametrize("is_left_out", [False, True])
async def test_a_node_without_its_log_deletes_its_tables_only_if_it_is_still_a_member(tmp_path, is_left_out):
    async with serving(tmp_path, 3) as members:
        survivor, damaged, _ = members.all
        if is_left_out:
            await survivor.put(b"key", b"shared")
            await crash(survivor)
        await damaged.put(b"key", b"only here")
        await damaged.get(b"key")
        await crash(damaged)
        directory = damaged.configuration.directory
        (directory / "log.mdb").unlink()
        if is_left_out:
            await force(members, survivor)
            await add(survivor, damaged)
        members.start(damaged)
        await until(lambda: (directory / "FORMER-MEMBER").exists() and (directory / "log.mdb").exists())
        kept = [b"only here" in path.read_bytes() for path in directory.glob("kept-*/data.mdb")]
        assert kept == [True] * is_left_out
        await crash(*members.all)


async def test_a_snapshot_of_a_stopped_member_has_its_whole_log(tmp_path):
    async with serving(tmp_path / "nodes", 1) as members:
        (only,) = members.all
        directory, positions, file = only.configuration.directory, [], tmp_path / "offline.db"
        for value in (b"first", b"second"):
            revision = (await only.put(b"key", value)).header.revision
            image = directory.copy(tmp_path / value.decode())  # as after a power cut, before any flush
            files = {path: path.read_bytes() for path in image.iterdir()}
            positions.append(await trio.to_thread.run_sync(offline_snapshot.save, [image], file))
            assert files == {path: path.read_bytes() for path in image.iterdir()}
        assert positions[0] < positions[1]
        parent = only.server.core.lineage.id
        await restore(members, file, bumps=True)
        assert await only.get(b"key") == b"second"
        assert only.server.core.lineage.ancestors == ((parent, revision),)
