"""A backup in a directory lives within its volume, which it may share with the temporary files."""

import os
import re
import shutil
from pathlib import Path

import pytest
import trio

from clientctl.cli.admin.diagnosis import diagnose
from clientctl.tools.backup import config
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import OtherCluster
from clientctl.tools.backup.objects import FAILED, SEGMENT, SNAPSHOT, VERIFIED, Entry, Mark, TimelineId
from clientctl.tools.backup.times import format_time
from clientctl.tools.backup.volume import CAPACITY_FILE, Room, Volume, last_resorts, oldest_moments
from clientctl.tools.members.survey import survey
from raftd.shared.limits import MIB
from tests.support.backup.uploading import QUICK, Backup, problems, until_reported
from tests.support.volumes import mounted
from tests.support.waiting import BOUND_S

ON_A_VOLUME = pytest.mark.needs("root", "mount")
VOLUME_MIB = 8


@pytest.fixture
def volume(tmp_path, monkeypatch):
    with mounted(tmp_path, "tmpfs", VOLUME_MIB, inodes=10_000) as made:
        monkeypatch.setenv("TMPDIR", str(made.path))
        yield made


@pytest.fixture
def backup(volume, monkeypatch):
    monkeypatch.setattr(config, "CLOCK_SETTLE_S", 0)
    monkeypatch.setattr(config, "SNAPSHOT_REST_FACTOR", 0)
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
        await until_reported(backup.health, has_verified_a_snapshot)


async def diagnosis_with(client, text):
    with trio.fail_after(BOUND_S):
        while text not in str(found := diagnose(await survey(client))):
            await trio.lowlevel.checkpoint()
    return found


@ON_A_VOLUME
async def test_the_oldest_moments_make_room_for_the_newest(client, backup, volume):
    async with backup.running(client) as health:
        first_ms = health.verified_ms
        for _ in range(14):
            await pass_snapshots(backup, client, 1)
            assert shutil.disk_usage(volume.path).free > VOLUME_MIB * MIB / config.RESERVE_DIVISOR
    assert (health.storage_failures, problems(backup)) == (0, [])
    async with backup.running(client) as health:
        await diagnosis_with(client, f"reaches back to {format_time(health.oldest_ms)}")
    (span,) = backup.timeline().spans()
    assert first_ms < health.oldest_ms <= span.first.end_ms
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
        await until_reported(backup.health, lambda: backup.health.failures > 2)
        assert backup.health.missing_bytes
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
        await diagnosis_with(client, "its volume lacks 2 MiB")
    with pytest.raises(OSError, match=r"need more than the \d+ kB that are free") as raised:
        backup.restore()
    assert Path(raised.value.filename) == volume.path


@ON_A_VOLUME
@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
async def test_a_backup_that_has_filled_its_volume_with_changes_recovers(
    client, backup, volume, tmp_path, monkeypatch, is_shared
):
    monkeypatch.setenv("TMPDIR", str(volume.path if is_shared else tmp_path))
    with monkeypatch.context() as as_before:
        as_before.setattr(Volume, "make_room", lambda _: Room([], 0, 0))
        async with backup.running(client):
            while shutil.disk_usage(volume.path).free > 0.6 * MIB:
                await overwrite(client)
                await backup.caught_up()
    assert not (backup.path / CAPACITY_FILE).exists()
    volume.leave("blocks")
    async with backup.running(client):
        await pass_snapshots(backup, client, 2)
    assert (len(backup.repository.timelines()), problems(backup)) == (1, [])
    assert shutil.disk_usage(volume.path).free > 2 * MIB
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
    async with backup.running(client) as health:
        await pass_snapshots(backup, client, 3)
    assert len(backup.timeline().snapshots) == 4
    assert not health.missing_bytes


@ON_A_VOLUME
def test_a_new_snapshot_does_not_make_up_for_another_programs_files(backup, volume):
    store(backup, volume, timeline(1, *[VERIFIED] * 22).entries)
    keeper = Volume(backup.storage)
    assert keeper.make_room().freed_bytes
    before = backup.timeline().entries
    volume.leave("blocks")
    # With its indexes, a database may be several times as large as its snapshot.
    keeper.make_room_for_snapshot(MIB, is_stored=False)
    assert backup.timeline().entries == before


def timeline(number, *checks, is_live=False):
    """Has a snapshot and a segment for each kind of check; "" is none."""
    identity, entries = TimelineId(number, number), []
    for at, check in enumerate(checks, 1):
        entries.append(Entry(identity, SNAPSHOT, at, at, 10 * at, 10 * at))
        entries += [Entry(identity, kind, at, at, 10 * at, 10 * at + 5) for kind in (SEGMENT, check) if kind]
    return Timeline(identity, entries, [Mark(identity, 1, number, 0, "", is_live)])


@pytest.mark.parametrize(
    ("timelines", "ordinarily", "at_last"),
    [
        ([timeline(1, VERIFIED, VERIFIED, FAILED, "")], [(1, 10)], [(1, 10), (1, 30)]),
        ([timeline(1, "", VERIFIED), timeline(2, "")], [(1, 10)], [(1, 10)]),
        ([timeline(1, VERIFIED), timeline(2, "", VERIFIED)], [(2, 10)], [(1, 10), (2, 10)]),
        ([timeline(1, VERIFIED, is_live=True), timeline(2, VERIFIED)], [], []),
    ],
)
def test_the_last_verified_snapshot_is_never_given_up(timelines, ordinarily, at_last):
    for rule, expected in ((oldest_moments, ordinarily), (last_resorts, at_last)):
        entries = (entry for group in rule(timelines) for entry in group)
        assert [(it.timeline.number, it.revision) for it in entries if it.kind == SNAPSHOT] == expected


def store(backup, volume, entries, size_bytes=MIB // 10):
    for entry in entries:
        (path := volume.path / "object").write_bytes(os.urandom(size_bytes))
        backup.repository.put_file(entry, path, deletes=True)


@ON_A_VOLUME
def test_a_file_that_grows_slowly_does_not_wear_the_backup_down(backup, volume):
    """It takes what each deletion frees beyond the need."""
    entries = sorted(timeline(1, *[VERIFIED] * 60).entries, key=lambda entry: entry.revision)
    kept = []
    for number in range(60):
        store(backup, volume, entries[3 * number : 3 * number + 3], MIB // (9 + number % 7))
        Volume(backup.storage).make_room()
        if number >= 30:
            (volume.path / f"log.{number}").write_bytes(bytes(MIB // 30))
            Volume(backup.storage).make_room()
            kept.append(len(backup.timeline().snapshots))
    # The sizes repeat after seven snapshots.
    assert kept[:7] == kept[21:28]
    assert max(kept) < 30


@ON_A_VOLUME
async def test_the_backup_of_another_cluster_loses_nothing(client, backup, volume, monkeypatch):
    save_snapshot = client.save_snapshot

    async def save_slowly(path):
        await trio.sleep(3 * QUICK.audit_interval_s)
        await save_snapshot(path)

    monkeypatch.setattr(type(client), "save_snapshot", lambda _, path: save_slowly(path))
    store(backup, volume, timeline(1, *[VERIFIED] * 22).entries)
    before = backup.timeline().entries
    with pytest.raises(OtherCluster):
        await backup.uploader(client).run()
    assert backup.timeline().entries == before
