"""A backup in a directory stays within its size limit, on a volume that it may share with temporary files."""

import os
import re
import shutil
from itertools import product
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from clientctl.tools.backup import config
from clientctl.tools.backup.errors import OtherCluster
from clientctl.tools.backup.objects import SNAPSHOT, VERIFIED, Entry, TimelineId
from clientctl.tools.backup.times import format_time
from clientctl.tools.backup.volume import LIMIT_FILE
from clientctl.tools.doctor.cluster import diagnose
from clientctl.tools.members.cluster_status import fetch_cluster_status
from raftd.shared.limits import MIB
from tests.support.backup.uploading import QUICK, Backup, problems, until_reported
from tests.support.volumes import mounted
from tests.support.waiting import BOUND_S

ON_A_VOLUME = pytest.mark.needs("root", "mount")
VOLUME_MIB = 8


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    monkeypatch.setattr(config, "CLOCK_SETTLE_S", 0)
    monkeypatch.setattr(config, "SNAPSHOT_REST_FACTOR", 0)


@pytest.fixture
def roomy(tmp_path):
    """A backup on an ordinary disk, which needs no root."""
    return Backup(tmp_path)


@pytest.fixture
def volume(tmp_path, monkeypatch):
    with mounted(tmp_path, "tmpfs", VOLUME_MIB, inodes=10_000) as made:
        monkeypatch.setenv("TMPDIR", str(made.path))
        yield made


@pytest.fixture
def backup(volume):
    return Backup(volume.path)


async def overwrite(client):
    """The database stays small, and the backup grows."""
    revision = (await client.put("key", os.urandom(MIB // 5))).header.revision
    await client.compact(revision - 1, physical=True)


async def pass_snapshots(backup, client, count):
    def has_verified_a_snapshot():
        return re.search("stored a snapshot.*verified", str(backup.said))

    for _ in range(count):
        await overwrite(client)
        await backup.caught_up()
        backup.time_ms += round(config.Policy().snapshot_interval_s * 1000)
        backup.said.clear()
        await until_reported(backup.status, has_verified_a_snapshot)


async def diagnosis_with(client, text):
    with trio.fail_after(BOUND_S):
        while text not in str(found := diagnose(await fetch_cluster_status(client))):
            await trio.lowlevel.checkpoint()
    return found


@ON_A_VOLUME
async def test_the_oldest_moments_make_room_for_the_newest(client, backup, volume):
    async with backup.running(client) as status:
        first_ms = status.verified_ms
        for _ in range(14):
            await pass_snapshots(backup, client, 1)
            assert shutil.disk_usage(volume.path).free > VOLUME_MIB * MIB / config.RESERVE_DIVISOR
    assert (status.storage_failures, problems(backup)) == (0, [])
    async with backup.running(client) as status:
        await diagnosis_with(client, f"reaches back to {format_time(status.oldest_ms)}")
    (span,) = backup.timeline().spans()
    assert first_ms < status.oldest_ms <= span.first.end_ms
    assert span.snapshots > 2
    await backup.assert_is_current(client)


@ON_A_VOLUME
@pytest.mark.sample(first=1)
@pytest.mark.parametrize("blocks_left", [0, 100])
async def test_another_program_makes_it_delete_nothing_even_after_a_restart(
    client, backup, volume, blocks_left
):
    async with backup.running(client):
        await pass_snapshots(backup, client, 4)
    before = set(backup.timeline().entries)
    volume.leave("blocks", blocks_left)
    await overwrite(client)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(backup.uploader(client).run)
        await until_reported(backup.status, lambda: backup.status.failures > 2)
        assert backup.status.missing_bytes
        assert before <= set(backup.timeline().entries)
        volume.free()
        await backup.caught_up()
        nursery.cancel_scope.cancel()
    await backup.assert_is_current(client)


@ON_A_VOLUME
async def test_a_lack_of_room_is_reported_with_its_place_and_amount(client, backup, volume):
    async with backup.running(client):
        await pass_snapshots(backup, client, 1)
        volume.leave("blocks", 40)
        await diagnosis_with(client, "its volume needs 2 MiB")
    with pytest.raises(OSError, match=r"need more than the \d+ kB that are free") as raised:
        backup.restore()
    assert Path(raised.value.filename) == volume.path


@ON_A_VOLUME
@pytest.mark.parametrize("is_shared", [True, False])
async def test_the_limit_that_doctor_names_resumes_a_backup_on_a_full_volume(
    client, backup, volume, tmp_path, monkeypatch, is_shared
):
    monkeypatch.setenv("TMPDIR", str(volume.path if is_shared else tmp_path))
    async with backup.running(client):
        await pass_snapshots(backup, client, 8)
    volume.leave("blocks")
    await overwrite(client)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(backup.uploader(client).run)
        await diagnosis_with(client, "has paused for lack of space")
        size = re.search(r"--max-size (\w+)", str(await diagnosis_with(client, "--max-size")))[1]
        nursery.cancel_scope.cancel()
    async with backup.running(client, max_size_bytes=config.parse_max_size(size)) as status:
        await pass_snapshots(backup, client, 2)
    assert not status.space.is_paused
    assert (len(backup.repository.timelines()), problems(backup)) == (1, [])
    await backup.assert_is_current(client)


@ON_A_VOLUME
async def test_objects_expire_on_a_full_volume(client, backup, volume):
    async with backup.running(client):
        await pass_snapshots(backup, client, 4)
    volume.leave("blocks")
    await overwrite(client)
    async with backup.running(client, keep_s=0, keep_daily=0, keep_weekly=0) as status:
        assert not status.space.is_shortened
    await backup.assert_is_current(client)


@ON_A_VOLUME
async def test_a_restore_needs_space_for_one_copy(client, tmp_path, volume):
    for number in range(50):
        await client.put(f"{number}", os.urandom(MIB // 10))
    backup = Backup(tmp_path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TMPDIR", str(tmp_path))
        async with backup.running(client):
            backup.directory = volume.path
    await backup.assert_restores(client)


@ON_A_VOLUME
async def test_no_moment_is_given_up_for_temporary_files_on_another_volume(
    client, backup, tmp_path, monkeypatch
):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    for number in range(3):
        await client.put(f"compressible/{number}", bytes(MIB))
    async with backup.running(client) as status:
        await pass_snapshots(backup, client, 3)
    assert len(backup.timeline().snapshots) == 4
    assert not status.missing_bytes


@pytest.mark.parametrize("is_bucket", [False, True])
async def test_a_chosen_limit_shortens_the_retention_and_doctor_says_so(client, roomy, is_bucket):
    if is_bucket:
        roomy.storage = Mock(wraps=roomy.storage, parallel_reads=1, keeps_deleted=False)
    async with roomy.running(client, max_size_bytes=MIB) as status:
        await diagnosis_with(client, "of its limit of 1.0 MB.")
        first = roomy.timeline().snapshots[0]
        await pass_snapshots(roomy, client, 3)
        await diagnosis_with(client, "of its limit of 1.0 MB, which has shortened its retention to ")
        await until_reported(status, lambda: sum(it.size_bytes for it in roomy.timeline().entries) <= MIB)
    assert first not in roomy.timeline().snapshots
    assert (roomy.path / LIMIT_FILE).exists() != is_bucket
    await roomy.assert_is_current(client)


async def test_doctor_says_what_the_size_of_a_versioned_bucket_omits(client, roomy):
    roomy.storage = Mock(wraps=roomy.storage, parallel_reads=1, keeps_deleted=True)
    async with roomy.running(client, max_size_bytes=MIB):
        assert "Its current objects use" in str(await diagnosis_with(client, "The bucket is versioned"))


async def test_doctor_names_a_limit_that_the_volume_can_hold(client, roomy):
    async with roomy.running(client, max_size_bytes=10**18):
        found = await diagnosis_with(client, "its volume is too small for its size limit of 1.0 EB")
    size = re.search(r"--max-size (\w+)", str(found))[1]
    async with roomy.running(client, max_size_bytes=config.parse_max_size(size)) as status:
        await until_reported(status, lambda: status.space.limit_bytes)
    assert not status.space.fitting_limit_bytes


async def test_changes_that_exceed_the_limit_are_replaced_by_a_snapshot(client, roomy):
    async with roomy.running(client, max_size_bytes=MIB) as status:
        for _ in range(6):
            await overwrite(client)
            await roomy.caught_up()
        await until_reported(status, lambda: status.space.is_shortened)
    await roomy.assert_is_current(client)


@pytest.mark.parametrize("record", [b"9000000000000000 4096 0\n", b"", b"1", b"\xff\xfe"])
async def test_the_default_limit_survives_a_restart_and_a_damaged_one_is_replaced(client, roomy, record):
    roomy.path.mkdir()
    (roomy.path / LIMIT_FILE).write_bytes(record)
    async with roomy.running(client) as status:
        await until_reported(status, lambda: status.space.limit_bytes)
    least_bytes = 9 * 10**15 if b"4096" in record else MIB
    assert min(status.space.limit_bytes, int((roomy.path / LIMIT_FILE).read_text().split()[0])) >= least_bytes


async def test_the_backup_of_another_cluster_loses_nothing(client, roomy, tmp_path, monkeypatch):
    save_snapshot = client.save_snapshot

    async def save_slowly(path):
        await trio.sleep(3 * QUICK.audit_interval_s)
        await save_snapshot(path)

    monkeypatch.setattr(type(client), "save_snapshot", lambda _, path: save_slowly(path))
    (path := tmp_path / "object").write_bytes(b"content")
    for at, kind in product((1, 2), (SNAPSHOT, VERIFIED)):
        roomy.repository.put_file(Entry(TimelineId(1, 1), kind, at, at, at, at), path)
    before = roomy.timeline().entries
    with pytest.raises(OtherCluster):
        await roomy.uploader(client, max_size_bytes=1).run()
    assert roomy.timeline().entries == before
