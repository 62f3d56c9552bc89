"""Whatever happens to the storage or the cluster, what the uploader reports is what a restore gives."""

import os
import shutil
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from clientctl.client import Client
from clientctl.main import run
from clientctl.tools.backup import config
from clientctl.tools.backup.choice import Ambiguous
from clientctl.tools.backup.errors import BackupError, OtherCluster, StorageError
from clientctl.tools.backup.objects import MARKS, SNAPSHOT, VERIFIED, Mark, TimelineId
from clientctl.tools.backup.storage.directory import Directory
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.testing import Cluster
from tests.support.backup.uploading import Backup, cluster_from, keys_in, until_reported, write
from tests.support.processes.real_etcd import NEEDS_ETCD, free_ports, start_etcd, until_it_serves
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.slow


def changes(backup):
    return [backup.path / it.name for it in backup.timeline().segments if it.after < it.revision]


def empty(backup):
    shutil.rmtree(backup.path.rename(backup.directory / "removed"))


def roll_back(backup):
    empty(backup)
    shutil.copytree(backup.directory / "earlier", backup.path, dirs_exist_ok=True)


HARMS = {
    "emptied": empty,
    "rolled back": roll_back,
    "snapshot gone": lambda backup: (backup.path / backup.timeline().snapshots[-1].name).unlink(),
    "newest segment gone": lambda backup: changes(backup)[-1].unlink(),
    "older segment gone": lambda backup: changes(backup)[0].unlink(),
    "older segment truncated": lambda backup: os.truncate(changes(backup)[0], 9),
}


@pytest.mark.parametrize("harm", HARMS)
async def test_a_loss_in_the_storage_is_noticed_and_repaired(either, backup, harm):
    async with Client([either], timeout=BOUND_S) as client:
        async with backup.running(client):
            pass
        shutil.copytree(backup.path, backup.directory / "earlier")
        async with backup.running(client) as status:
            for _ in range(3):
                await write(client, 1)
                await backup.caught_up()
            HARMS[harm](backup)
            await until_reported(status, lambda: status.is_lost)
            assert (status.revision, status.complete_ms, status.verified_ms) == (0, 0, 0)
            await until_reported(status, lambda: not status.is_lost)
            await backup.caught_up()
            await backup.assert_is_current(client)
    assert (status.failures > 0, backup.timeline().id.number) == (True, 1)


class Small(Directory):
    """Deletes nothing before it has been full."""

    bytes_max, was_full = 1 << 40, False

    def delete(self, name):
        if self.was_full or name.startswith(MARKS):
            super().delete(name)

    def write(self, name, content):
        if self.used() + len(content.read()) > self.bytes_max:
            self.was_full = True
            raise StorageError("No space left on device")
        content.seek(0)
        super().write(name, content)

    def used(self):
        return sum(size for _, size in self.list())


async def test_a_full_storage_is_freed_by_retention(client, backup):
    backup = Backup(backup.directory, Small(backup.path))
    async with backup.running(client) as status:
        for count in range(1, 4):
            await client.put("large", os.urandom(20_000))
            backup.time_ms += config.DAY_S * 1000
            await until_reported(status, lambda count=count: len(backup.timeline().snapshots) > count)
            await backup.verified()
    backup.storage.bytes_max = backup.storage.used()
    await client.put("small", "1")
    async with backup.running(client, keep_s=0.1, keep_daily=0, keep_weekly=0) as status:
        assert status.storage_failures
    await backup.assert_is_current(client)


async def test_a_wrong_clock_at_the_start_deletes_nothing_and_stops_no_snapshots(client, backup):
    async with backup.running(client):
        first = await write(client, 1)
    for count, days in enumerate((90, -90), 2):
        backup.time_ms += days * config.DAY_S * 1000
        async with backup.running(client) as status:
            await until_reported(status, lambda count=count: len(backup.timeline().snapshots) >= count)
            await write(client, 1)
            await backup.verified()
    await backup.assert_restores(client, first)


async def undelete(client, backup, *words):
    line = [f"--endpoints={client.endpoints[0]}", "undelete", "app", "--yes", f"--from={backup.path}", *words]
    status = await trio.to_thread.run_sync(run, line)
    return status or (await client.get("app")).kvs[0].value


async def test_a_copy_of_the_cluster_under_the_same_url_takes_nothing_over(client, backup):
    async with backup.running(client) as status:
        await client.put("app", "production")
        backup.time_ms += config.DAY_S * 1000
        await until_reported(status, lambda: len(backup.timeline().snapshots) > 1)
        await backup.verified()
        before, theirs = set(backup.timeline().entries), Backup(backup.directory)
        theirs.time_ms = backup.clock()
        with cluster_from(backup.restore()[0]) as cluster:
            async with Client(cluster.endpoints, timeout=BOUND_S) as copy:
                await copy.delete("app")
                assert await undelete(copy, backup) == b"production"
                async with theirs.running(copy, keep_s=0.01, keep_daily=0, keep_weekly=0):
                    await copy.put("app", "staging")
                    await theirs.verified()
                    with pytest.raises(Ambiguous):
                        backup.restore()
                    for it, value in ((client, b"production"), (copy, b"staging")):
                        await it.delete("app")
                        assert await undelete(it, backup) == value
        await until_reported(status, lambda: max(backup.repository.marks(), key=lambda it: it.turn).is_live)
        await backup.caught_up()
        await backup.assert_is_current(client)
    assert before <= set(backup.repository.timelines()[0].entries)


async def test_undelete_takes_nothing_that_the_cluster_never_had(client, backup):
    async with backup.running(client):
        revision = (await client.put("app", "shared")).header.revision
        await client.put("app", "dropped")
    with cluster_from(backup.restore(revision)[0]) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as restored:
            await restored.delete("app")
            assert await undelete(restored, backup, f"--rev={revision + 1}") == 3
            assert await undelete(restored, backup) == b"shared"
            assert (
                await undelete(restored, backup, "--timeline=1", f"--rev={revision + 1}", "--exactly")
                == b"dropped"
            )


async def test_undelete_from_the_backup_takes_no_lock_and_guesses_no_deletion(client, backup, monkeypatch):
    monkeypatch.setattr("clientctl.recipes.comparison.REVERT_KEYS_MAX", 1)

    async def keys():
        return [pair.key for pair in (await client.get("app", prefix=True)).kvs]

    async with backup.running(client):
        for key in ("app", "app/1", "app/2"):
            await client.put(key, "value")
        await client.delete("app", prefix=True)
        lease = (await client.lease_grant(1000)).ID
        await client.put("app/lock", "held", lease=lease)
        await client.lease_revoke(lease)
        await backup.caught_up()
        assert await undelete(client, backup, "--prefix") == b"value"
        assert await keys() == [b"app", b"app/1", b"app/2"]
        revision = (await client.delete("app")).header.revision
        await client.delete("app/1")
        await backup.caught_up()
    assert await undelete(client, backup, "--prefix") == 1
    assert await undelete(client, backup, "--prefix", f"--deletion={revision}") == b"value"
    assert await keys() == [b"app", b"app/2"]


@pytest.mark.parametrize("bump", [0, BUMP_REVISION_AUTO])
@pytest.mark.parametrize("deleted", ["before the fork", "before the first snapshot"])
async def test_undelete_searches_the_ancestors_up_to_the_fork(client, backup, bump, deleted):
    async with backup.running(client):
        await client.put("app", "shared")
        if deleted == "before the fork":
            await client.delete("app")
        revision = (await client.put("other", "1")).header.revision
        for key in ("app", "apple"):
            await client.put(key, "dropped")
            await client.delete(key)
    with cluster_from(backup.restore(revision)[0], bump) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as restored:
            await restored.delete("app")
            async with backup.running(restored):
                assert await undelete(restored, backup, "--prefix") == b"shared"
                assert not (await restored.get("apple")).kvs
                # A later deletion ends the search, even if it has been undone.
                await restored.delete("app")
                await restored.put("apple", "1")
                await restored.delete("apple")
                await restored.put("apple", "2")
            assert await undelete(restored, backup, "--prefix") == 1


async def test_an_undone_restore_makes_the_old_timeline_the_default(client, backup):
    async with backup.running(client):
        await write(client, 1)
    with cluster_from(backup.restore()[0], 1000) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as restored, backup.running(restored):
            await restored.put("a", "mistake")
    async with backup.running(client):  # without a write
        await backup.assert_is_current(client)
    assert len(backup.repository.timelines()) == 2


async def test_the_mark_of_a_killed_uploader_is_retired(client, backup, monkeypatch):
    async with backup.running(client):
        await write(client, 1)
    backup.repository.put_mark(Mark(backup.timeline().id, 0, 1, 1, "0"))
    with cluster_from(backup.restore()[0]) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as restored, backup.running(restored) as status:
            with pytest.raises(Ambiguous):
                backup.restore()
            monkeypatch.setattr(config, "LIVE_S", 0)
            await until_reported(status, lambda: not backup.repository.timelines()[0].is_live)
            await backup.assert_is_current(restored)


async def test_the_number_of_a_removed_timeline_is_not_used_again(client, backup):
    """With the same cluster id, its mark would tell of revisions that the new timeline lacks."""
    cluster_id = (await client.put("a", "1")).header.cluster_id
    backup.repository.put_mark(Mark(TimelineId(2, cluster_id), 0, 1, 1000, "0", is_live=False))
    backup.repository.put_mark(Mark(TimelineId(1, cluster_id), 0, 2, 1000, "0", is_live=False))
    async with backup.running(client):
        await backup.assert_is_current(client)


async def test_two_uploaders_that_have_each_begun_a_timeline_agree_on_one(client, backup):
    async with backup.running(client) as status:
        first = backup.timeline().id
        second = TimelineId(2, first.cluster_id)
        shutil.copytree(backup.path / first.folder, backup.path / second.folder)
        backup.repository.put_mark(Mark(second, first.cluster_id, 1, 1, "0"))
        await until_reported(status, lambda: not backup.repository.timelines()[0].is_live)
        await write(client, 1)
    await backup.assert_is_current(client)


@pytest.fixture
async def clones(tmp_path):
    """Clients of a cluster and of a copy of its data directory."""
    with Cluster(directory=tmp_path / "original") as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as client:
            await write(client, 1)
    shutil.copytree(tmp_path / "original", tmp_path / "clone")
    with Cluster(directory=tmp_path / "original") as original, Cluster(directory=tmp_path / "clone") as clone:
        async with (
            Client(original.endpoints, timeout=BOUND_S) as one,
            Client(clone.endpoints, timeout=BOUND_S) as other,
        ):
            yield one, other


async def diverge(one, other):
    """Give two clones different keys, but the same revision and last change. Return the keys of each."""
    await one.put("of", "the original")
    await other.put("of", "the clone")
    for client in (one, other):
        await client.put("same", "last change")
    return [list((await it.get(b"\0", from_key=True)).kvs) for it in (one, other)]


@pytest.mark.parametrize("original", ["is idle", "has gone on"])
async def test_the_uploader_of_a_clone_is_refused(backup, clones, original):
    one, other = clones
    await write(one, int(original == "has gone on"))
    async with backup.running(one):
        with pytest.raises(OtherCluster, match="one of the two is a clone"):
            await Backup(backup.directory).uploader(other).run()
    assert len(backup.repository.timelines()) == 1
    await backup.assert_is_current(one)


async def test_the_original_does_not_move_into_the_timeline_of_an_idle_clone(backup, clones):
    one, other = clones
    await write(one, 1)
    async with backup.running(one) as status, Backup(backup.directory).running(other, new_timeline=True):
        await until_reported(status, lambda: sum("backing up timeline" in it for it in backup.said) == 2)
        await write(one, 1)
    assert [it.reached for it in backup.repository.timelines()] == [
        (await client.get("any")).header.revision for client in clones
    ]


async def test_clones_at_the_same_addresses_do_not_go_on_sharing_a_timeline(backup, clones, monkeypatch):
    async def read_members(client):
        return "0" * 8

    for module in ("attachment", "recorder"):
        monkeypatch.setattr(f"clientctl.tools.backup.uploader.{module}.read_members", read_members)
    one, other = clones
    theirs = Backup(backup.directory)
    async with backup.running(one), theirs.running(other):
        wanted = await diverge(one, other)

        def has_each_its_own():
            with suppress(BackupError):
                numbers = [it.id.number for it in backup.repository.timelines() if it.is_live]
                restored = [keys_in(backup.restore(timeline=it)[0]) for it in numbers]
                return restored in (wanted, wanted[::-1])

        await backup.verified()
        await theirs.verified()
        await until_reported(backup.status, has_each_its_own)


@pytest.mark.parametrize("verified_last", ["the clone", "this uploader", "its standby"])
async def test_the_snapshot_of_a_clone_is_noticed_whoever_verified_last(
    backup, clones, tmp_path_factory, verified_last
):
    """Each uploader's checks pass, because it replays its own snapshot. A restore takes the clone's."""
    one, other = clones
    await diverge(one, other)
    async with backup.running(one) as status:
        theirs, standby = Backup(tmp_path_factory.mktemp("theirs")), Backup(backup.directory)
        theirs.time_ms = backup.clock()
        async with theirs.running(other):
            pass
        if verified_last == "this uploader":
            await backup.verified()
        elif verified_last == "its standby":
            standby.time_ms = theirs.clock()
            async with standby.running(one):
                pass
        for entry in theirs.timeline().of_kind(SNAPSHOT, VERIFIED):
            (theirs.path / entry.name).rename(backup.path / entry.name)
        await until_reported(status, lambda: any("backing up timeline 2" in it for it in backup.said))
    await backup.assert_is_current(one)


@asynccontextmanager
async def etcd(directory, ports):
    """With the same ports, etcd has the same cluster id."""
    directory.mkdir(exist_ok=True)
    process, endpoint = start_etcd(directory, ports)
    try:
        await until_it_serves(endpoint)
        async with Client([endpoint], timeout=BOUND_S) as client:
            yield client
    finally:
        process.kill()
        process.wait()


async def end_with_a_deletion(client):
    await client.put("lock", "x")
    await client.delete("lock")


@NEEDS_ETCD
@pytest.mark.parametrize("ending", [end_with_a_deletion, partial(Client.put, key="last", value="x")])
@pytest.mark.parametrize("is_compacted", [False, True])
async def test_an_etcd_with_the_same_id_and_last_change_is_not_spliced_on(
    backup, tmp_path, ending, is_compacted
):
    ports = free_ports(2)
    async with etcd(tmp_path / "new", [free_ports(1)[0], ports[1]]) as new:
        for key in ("first", "kept"):
            await new.put(key, "x")
        await ending(new)
        revision = await write(new, 1)
        if is_compacted:
            await new.compact(revision, physical=True)
    async with Client([f"127.0.0.1:{ports[0]}"]) as client, trio.open_nursery() as nursery:
        async with etcd(tmp_path / "old", ports) as old:
            nursery.start_soon(backup.uploader(client).run)
            await backup.caught_up()
            for key in ("first", "dropped"):
                await old.put(key, "x")
            await ending(old)
            await backup.caught_up()
        async with etcd(tmp_path / "new", ports) as new:
            await until_reported(backup.status, lambda: backup.status.revision == revision)
            await backup.assert_is_current(new)
        nursery.cancel_scope.cancel()
    first, second = backup.repository.timelines()
    assert first.id.cluster_id == second.id.cluster_id
    assert b"dropped" in [it.key for it in keys_in(backup.restore(timeline=1)[0])]


@NEEDS_ETCD
@pytest.mark.parametrize("back", [0, 2])
async def test_a_restarted_etcd_continues_its_timeline(backup, tmp_path, back):
    ports = free_ports(2)
    async with Client([f"127.0.0.1:{ports[0]}"]) as client, trio.open_nursery() as nursery:
        async with etcd(tmp_path / "etcd", ports) as direct:
            nursery.start_soon(backup.uploader(client).run)
            await backup.caught_up()
            revision = await write(direct)
            await backup.caught_up()
            await direct.compact(revision - back, physical=True)
        async with etcd(tmp_path / "etcd", ports) as direct:
            await until_reported(backup.status, lambda: sum("backing up" in it for it in backup.said) == 2)
            await write(direct, 1)
            await backup.caught_up()
            await backup.assert_is_current(direct)
        nursery.cancel_scope.cancel()
    (timeline,) = backup.repository.timelines()
    assert len(timeline.snapshots) == 1
