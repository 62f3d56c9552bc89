"""An uploader records a real server, and the backup restores to what the server had."""

import json
import os

import pytest
import trio

from clientctl.client import Client
from clientctl.tools.backup import config
from clientctl.tools.backup.errors import BackupError, StorageError
from clientctl.tools.backup.objects import FAILED, SEGMENT, SNAPSHOT
from clientctl.tools.backup.snapshot_file import VERSIONS, SnapshotFile
from clientctl.tools.backup.storage.directory import Directory
from clientctl.tools.backup.uploader import OtherCluster, observer
from clientctl.tools.backup.uploader.chain import Chain
from clientctl.tools.backup.uploader.recorder import Recorder
from raftd.backup.__main__ import main as fill_directory
from raftd.shared.pb import auth_pb2
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.store import StoreRefused
from raftd.testing import Cluster
from tests.support.backup.uploading import Backup, cluster_from, problems, until_reported, write
from tests.support.http import get
from tests.support.methods import AUTH
from tests.support.nodes.via import a_server
from tests.support.processes.real_etcd import NEEDS_ETCD, free_ports, start_etcd, until_it_serves
from tests.support.waiting import BOUND_S


async def test_every_revision_restores_to_the_hash_of_the_server(either, backup):
    async with Client([either], timeout=BOUND_S) as client:
        first = await write(client, 1)
        async with backup.running(client):
            last = await write(client)
        for revision in range(first, last + 1):
            await backup.assert_restores(client, revision)
    with pytest.raises(BackupError, match=f"--rev {last} restores"):
        backup.restore(last + 1)


@pytest.mark.slow
async def test_verification_follows_compaction(either, backup):
    async with Client([either], timeout=BOUND_S) as client, backup.running(client) as status:
        for everything in (False, True):
            revision = await write(client)
            await backup.caught_up()
            await client.compact(revision - 2, physical=True)
            await (client.delete(b"\0", from_key=True) if everything else client.put("k/2", "again"))
            await backup.verified()
    assert not status.failures
    assert problems(backup) == []


@pytest.mark.slow
async def test_a_time_has_its_keys_leases_and_users(either, backup):
    """A lease that has ended since must not take its keys out of the past."""
    async with Client([either], timeout=BOUND_S) as client, backup.running(client) as status:
        await client.lease_grant(500, lease_id=7)
        await client.lease_grant(600, lease_id=8)
        await client.put("held", "1", lease=7)
        without_user_ms = await backup.caught_up()
        options = auth_pb2.UserAddOptions(no_password=True)
        await client.call_once(AUTH["UserAdd"], auth_pb2.AuthUserAddRequest(name="ann", options=options))
        with_user_ms = await backup.caught_up()
        await until_reported(status, lambda: len(backup.timeline().snapshots) > 1)
        await client.lease_revoke(7)
    for time_ms, leases, users in [
        (without_user_ms, {7: 500, 8: 600}, []),
        (with_user_ms, {7: 500, 8: 600}, [b"ann"]),
        (None, {8: 600}, [b"ann"]),
    ]:
        path, restored = backup.restore(time_ms=time_ms)
        assert restored.stale_auth_ms is None
        with SnapshotFile(path) as file:
            assert (file.leases(), [name for name, _ in file.rows(b"authUsers")]) == (leases, users)
    with cluster_from(backup.restore(time_ms=without_user_ms)[0]) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as client:
            assert list((await client.lease_time_to_live(7, keys=True)).keys) == [b"held"]


@pytest.mark.slow
async def test_a_lease_that_was_never_observed_keeps_its_key(client, backup):
    async with backup.running(client):
        pass
    await client.lease_grant(5, lease_id=9)
    revision = (await client.put("held", "1", lease=9)).header.revision
    await client.lease_revoke(9)
    async with backup.running(client):
        pass
    path, restored = backup.restore(revision)
    with SnapshotFile(path) as file:
        assert (file.leases(), restored.guessed_ttls) == ({9: config.ENDED_TTL_MIN_S}, {})
        assert KeyValue.FromString(file.last_row()[1]).lease == 9


@pytest.mark.slow
@pytest.mark.parametrize("kind", [SEGMENT, SNAPSHOT])
async def test_a_ttl_that_was_recorded_only_later_is_restored(client, backup, monkeypatch, kind):
    async with backup.running(client) as status:
        with monkeypatch.context() as patch:
            patch.setattr(observer, "LEASE_LOOKUPS_S", 0)
            await client.lease_grant(4000, lease_id=9)
            revision = (await client.put("held", "1", lease=9)).header.revision
            for _ in range(2 * config.LEASE_SEARCH_SEGMENTS):
                await client.put("other", "1")
                await backup.caught_up()
            if kind == SNAPSHOT:
                backup.time_ms += config.DAY_S * 1000
                await until_reported(status, lambda: len(backup.timeline().snapshots) > 1)
                await client.lease_revoke(9)
                await backup.caught_up()
    path, restored = backup.restore(revision)
    with SnapshotFile(path) as file:
        assert (file.leases(), restored.guessed_ttls) == ({9: 4000}, {})


@pytest.mark.slow
async def test_two_uploaders_overlap_and_stand_in_for_each_other(client, backup):
    async with backup.running(client), backup.running(client):
        first = (await client.put("a", "1")).header.revision
        last = await write(client)
    timeline = backup.timeline()
    covering = [it for it in timeline.segments if it.after < first <= it.revision]
    assert len(covering) == 2
    for revision in range(first, last + 1):
        await backup.assert_restores(client, revision)
    (backup.path / timeline.chain(last)[1][0].name).write_bytes(b"damaged")
    await backup.assert_restores(client)


@pytest.mark.slow
async def test_an_uploader_resumes_without_a_gap_unless_compaction_has_overtaken_it(client, backup):
    for _ in range(2):
        async with backup.running(client):
            stored = await write(client, 1)
        missed = await write(client, 1)
    assert len(backup.timeline().snapshots) == len(backup.timeline().spans()) == 1
    await client.compact(missed)
    async with backup.running(client):
        last = await write(client, 1)
    assert [(it.first.revision, it.last.revision) for it in backup.timeline().spans()] == [
        (1, stored),
        (missed, last),
    ]
    assert problems(backup) == []
    await backup.assert_restores(client)
    with pytest.raises(BackupError, match=f"is missing revision {stored + 1}"):
        backup.restore(missed - 1)


@pytest.mark.slow
async def test_a_new_leader_leaves_no_gap(backup):
    with Cluster(3) as cluster:
        leader = cluster.leader
        others = [it.endpoint for it in cluster.members if it is not leader]
        async with Client([leader.endpoint, *others]) as client, backup.running(client):
            await write(client, 1)
            await trio.to_thread.run_sync(leader.kill)
            await write(client, 1)
        async with Client(others) as client:
            await client.get("last")
            await backup.assert_restores(client)
    assert len(backup.timeline().spans()) == 1


class Unreliable(Directory):
    """Fails, or silently stores only a part of each object."""

    fault = ""

    def write(self, name, content):
        if self.fault == "down":
            raise StorageError("down")
        if self.fault == "truncating":
            content.truncate(10)
        super().write(name, content)


@pytest.mark.parametrize("fault", ["down", "truncating"])
@pytest.mark.slow
async def test_memory_stays_bounded_while_the_storage_fails(client, tmp_path, monkeypatch, fault):
    monkeypatch.setattr(config, "SEGMENT_BYTES_MAX", 1000)
    storage = Unreliable(tmp_path / "backup")
    backup = Backup(tmp_path, storage)
    async with backup.running(client) as status:
        storage.fault = fault
        await client.put("first", "1")
        await until_reported(status, lambda: status.failures)
        for _ in range(8):
            await client.put("large", bytes(1000))
        assert status.revision == 1
        storage.fault = ""
    assert len([it for it in backup.timeline().segments if it.revision > it.after]) > 2
    assert problems(backup) == []
    await backup.assert_restores(client)


async def test_a_snapshot_is_named_after_its_content(client, backup, monkeypatch):
    save = client.save_snapshot

    async def save_between_writes(path):
        await client.put("before", "1")
        await save(path)
        await client.put("after", "1")

    monkeypatch.setattr(client, "save_snapshot", save_between_writes)
    async with backup.running(client):
        pass
    (snapshot,) = backup.timeline().snapshots
    assert snapshot.revision == 2
    (backup.path / snapshot.name).rename(backup.path / snapshot.name.replace("-2-2-", "-3-3-"))
    with pytest.raises(BackupError, match="is misnamed: it holds revision 2"):
        backup.restore()


@pytest.mark.slow
async def test_a_failed_verification_is_recorded_and_causes_a_snapshot(client, backup, monkeypatch):
    async with backup.running(client) as status:
        hash_kv = client.hash_kv

        async def wrong_once(*arguments, **options):
            monkeypatch.undo()
            reply = await hash_kv(*arguments, **options)
            reply.hash ^= 1
            return reply

        monkeypatch.setattr(client, "hash_kv", wrong_once)
        await write(client, 1)
        await backup.verified()
    assert status.failures == len(backup.timeline().of_kind(FAILED)) == 1, backup.said
    assert len(backup.timeline().snapshots) == 2
    (problem,) = problems(backup)
    assert "but the cluster had" in problem


@pytest.mark.slow
@pytest.mark.parametrize("ends_after", ["the failure", "the next snapshot"])
async def test_an_audit_in_flight_does_not_take_our_failed_verification_for_anothers(
    client, backup, monkeypatch, ends_after
):
    audit, hash_kv = Chain.check_all, client.hash_kv
    began, released, audited = trio.Event(), trio.Event(), trio.Event()

    def slow_audit(chain, repository):
        if released.is_set():
            trio.from_thread.run_sync(audited.set)
        else:
            trio.from_thread.run_sync(began.set)
            trio.from_thread.run(released.wait)
        return audit(chain, repository)

    async def wrong_once(*arguments, **options):
        monkeypatch.setattr(client, "hash_kv", hash_kv)
        reply = await hash_kv(*arguments, **options)
        reply.hash ^= 1
        return reply

    async with backup.running(client) as status, trio.open_nursery() as nursery:
        monkeypatch.setattr(Chain, "check_all", slow_audit)
        await began.wait()
        monkeypatch.setattr(client, "hash_kv", wrong_once)
        if ends_after == "the failure":
            nursery.start_soon(backup.verified)
            await until_reported(status, lambda: status.failures)
        else:
            await backup.verified()
        released.set()
        await audited.wait()
    assert status.failures == 1, backup.said


@pytest.mark.slow
async def test_a_bumped_cluster_passes_verification_with_and_without_live_keys(client, backup):
    async with backup.running(client):
        revision = await write(client, 1)
    with cluster_from(backup.restore(revision)[0], bump_revision=1000) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as restored, backup.running(restored):
            for key in (await restored.get(b"\0", from_key=True)).kvs:
                await restored.delete(key.key)
                await backup.caught_up()
                await backup.assert_restores(restored)


@pytest.mark.parametrize("bump_revision", [0, 1000])
@pytest.mark.slow
async def test_a_restored_cluster_begins_a_new_timeline(client, backup, bump_revision):
    async with backup.running(client):
        revision = await write(client, 1)
        last = await write(client, 1)
    before = set(backup.storage.list())
    with cluster_from(backup.restore(revision)[0], bump_revision) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as restored, backup.running(restored):
            await restored.put("in", "the new timeline")
    assert before < set(backup.storage.list())
    assert [it.id.number for it in backup.repository.timelines()] == [1, 2]
    assert backup.restore()[1].revision == revision + bump_revision + 1
    assert backup.restore(timeline=1)[1].revision == last
    if not bump_revision:
        with pytest.raises(BackupError, match=r"is in timelines 1 .* and 2 "):
            backup.restore(revision + 1)


@pytest.mark.slow
async def test_a_restored_cluster_is_recognised_despite_a_damaged_old_snapshot(client, backup):
    async with backup.running(client):
        await write(client, 1)
        await backup.caught_up()
        backup.time_ms += config.DAY_S * 1000
        await until_reported(backup.status, lambda: len(backup.timeline().snapshots) > 1)
    (backup.path / backup.timeline().snapshots[0].name).write_bytes(b"damaged")
    with cluster_from(backup.restore()[0]) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as restored, backup.running(restored):
            assert backup.timeline().id.number == 2


async def test_a_stopped_uploader_stores_what_it_has_received(client, backup, monkeypatch):
    take = Recorder._buffer_events
    async with trio.open_nursery() as nursery:

        def take_and_stop(recorder, response):
            take(recorder, response)
            if response.events:
                nursery.cancel_scope.cancel()

        monkeypatch.setattr(Recorder, "_buffer_events", take_and_stop)
        nursery.start_soon(backup.uploader(client, interval_s=1000).run)
        await until_reported(backup.status, lambda: backup.status.complete_ms)
        await client.put("last", "write")
    assert backup.restore()[1].revision == 2


@pytest.mark.slow
async def test_another_cluster_is_refused(client, backup):
    await write(client, 1)
    async with backup.running(client):
        pass
    before = set(backup.storage.list())
    with Cluster() as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as other:
            for _ in range(2):  # first while it is empty
                with pytest.raises(OtherCluster, match="--new-timeline"), trio.fail_after(BOUND_S):
                    await backup.uploader(other).run()
                await other.put("k/0", "0")
                await write(other, 2)
            assert set(backup.storage.list()) == before
            async with backup.running(other, new_timeline=True):
                pass
    assert backup.timeline().id.number == 2


@pytest.mark.slow
async def test_a_restore_leaves_a_node_with_data_alone(client, backup, tmp_path):
    async with backup.running(client):
        await client.put("key", "of the backup")
    with Cluster(directory=tmp_path / "used") as cluster:
        await trio.to_thread.run_sync(lambda: cluster.client().put("key", "of the node"))
    with pytest.raises(StoreRefused, match="already contains a member's data"):
        fill_directory(backup.restore()[0], tmp_path / "used" / "n1")
    with Cluster(directory=tmp_path / "used") as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as used:
            assert (await used.get("key")).kvs[0].value == b"of the node"


async def test_a_compacted_deletion_keeps_its_revision(client, backup):
    await client.put("a", "1")
    revision = (await client.delete("a")).header.revision
    await client.compact(revision)
    async with backup.running(client):
        pass
    path, restored = backup.restore()
    with SnapshotFile(path) as file:
        assert (restored.revision, list(file.rows(VERSIONS))) == (revision, [])
    with cluster_from(path) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as client:
            assert (await client.put("b", "1")).header.revision == revision + 1


@pytest.mark.slow
async def test_old_changes_expire_but_foreign_files_stay(client, backup):
    policy = {"keep_s": 0.1, "keep_daily": 0, "keep_weekly": 0, "snapshot_interval_s": 0.2}
    async with backup.running(client, **policy) as status:
        first = backup.timeline().snapshots[0]
        foreign = [backup.path / "notes", backup.path / f"{first.name}.copy"]
        for path in foreign:
            path.write_text("not ours")
        old = await write(client, 1)
        await backup.caught_up()
        await write(client, 1)
        await until_reported(status, lambda: backup.timeline().entries[0].revision > old)
    assert all(path.exists() for path in foreign)
    assert problems(backup) == []
    await backup.assert_restores(client)


@pytest.mark.slow
async def test_a_proxy_shows_the_age(backup, tmp_path):
    async with a_server(tmp_path, "proxy") as (address, _), Client([address], timeout=BOUND_S) as client:

        async def age_s():
            return json.loads((await get(address, "/status.json")).text)["backup_age_s"]

        assert await age_s() is None
        await client.report_backup_age(address, 1000 * 1000)
        assert await age_s() >= 1000
        async with backup.running(client) as status:
            with trio.fail_after(BOUND_S):
                while await age_s() >= 1000:
                    await status.changed.wait()


@NEEDS_ETCD
async def test_etcd_restores_the_file_and_begins_a_timeline_despite_its_old_id(backup, tmp_path):
    ports = free_ports(2)
    peer = f"http://127.0.0.1:{ports[1]}"
    for name in ("old", "restored"):
        (tmp_path / name).mkdir()
        if name == "restored":
            argv = [
                "etcdctl",
                "snapshot",
                "restore",
                str(backup.restore(5)[0]),
                f"--data-dir={tmp_path / name}/data",
            ]
            argv += [f"--initial-cluster=default={peer}", f"--initial-advertise-peer-urls={peer}"]
            await trio.run_process(argv, env={**os.environ, "ETCDCTL_API": "3"}, capture_stderr=True)
        process, endpoint = start_etcd(tmp_path / name, ports)
        try:
            await until_it_serves(endpoint)
            async with Client([endpoint], timeout=BOUND_S) as client:
                if name == "restored":
                    await backup.assert_restores(client)
                    await write(client, 2)  # now it is ahead of the old timeline
                async with backup.running(client):
                    await write(client, 1)
                    await write(client, 1)
        finally:
            process.kill()
            process.wait()
    old, new = (it.id for it in backup.repository.timelines())
    assert (new.number, new.cluster_id) == (2, old.cluster_id)
