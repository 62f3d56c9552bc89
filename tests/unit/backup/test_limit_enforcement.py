"""When an uploader applies its size limit, and what it reports, on a made-up volume."""

import io
import math
import os
from dataclasses import replace
from itertools import product
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

from clientctl.tools.backup.config import BLOCK_BYTES, Policy
from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, VERIFIED, Entry, Mark, TimelineId
from clientctl.tools.backup.size_limit import Record, Usage
from clientctl.tools.backup.uploader import limit_enforcement
from clientctl.tools.backup.uploader.context import Context
from clientctl.tools.backup.volume import Volume
from raftd.shared.lineage import Lineage
from tests.support.backup.uploading import Backup, until_reported

OWN, TINY = TimelineId(1, 1), Policy(interval_s=0.001, max_size_bytes=1)


@pytest.fixture
def backup(tmp_path):
    """Four verified snapshots, of ten blocks each with their checks."""
    made = Backup(tmp_path)
    for at, kind in product(range(1, 5), (SNAPSHOT, VERIFIED)):
        made.storage.write(
            Entry(OWN, kind, at, at, at, at, 0, "0" * 32).name, io.BytesIO(bytes(5 * BLOCK_BYTES))
        )
    return made


def limit_of(backup, policy=TINY, volume=None, now_ms=5):
    context = Context(backup.repository, policy, backup.status, Mock(now_ms=lambda: now_ms), None, 0, volume)
    return limit_enforcement.SizeLimit(context, Mock(timeline=OWN))


@pytest.mark.parametrize(
    ("lineage", "live_members", "deletes"),
    [
        (Lineage(1), [], True),
        (Lineage(1), ["aa"], True),
        (Lineage(1), ["aa", "bb"], False),  # a clone is being backed up
        (Lineage(1).forked(2, 4), [], True),
        (Lineage(1).forked(2, 4), ["aa"], False),  # this is a copy
        (Lineage(2), [], False),
        (None, [], False),
    ],
)
async def test_at_the_start_only_this_clusters_backup_shrinks(
    backup, monkeypatch, lineage, live_members, deletes
):
    monkeypatch.setattr(limit_enforcement, "read_members", AsyncMock(return_value="aa"))
    for members in live_members:
        backup.repository.put_mark(Mark(OWN, 1, 1, 4, "0" * 8 + members))
    source = SimpleNamespace(cluster_id=lineage.id if lineage else 2, lineage=lineage, client=None)
    await limit_of(backup).apply_before_attaching(source)
    assert len(backup.timeline().snapshots) == (1 if deletes else 4)


async def test_a_copy_that_has_a_timeline_leaves_the_originals_alone(backup):
    backup.storage.write(Entry(TimelineId(2, 2), SNAPSHOT, 2, 2, 2, 2, 0, "0" * 32).name, io.BytesIO())
    await limit_of(backup).apply_before_attaching(
        SimpleNamespace(cluster_id=2, lineage=Lineage(1).forked(2, 2))
    )
    assert len(backup.repository.timelines()[0].snapshots) == 4


@pytest.mark.parametrize(("now_ms", "is_shortened"), [(1002, True), (1003, False)])
async def test_the_limit_is_applied_regularly_and_reported(backup, now_ms, is_shortened):
    policy, status = replace(TINY, keep_s=1, keep_daily=0, keep_weekly=0), backup.status
    async with trio.open_nursery() as nursery:
        nursery.start_soon(limit_of(backup, policy, now_ms=now_ms).run)
        await until_reported(status, lambda: status.space.limit_bytes)
        nursery.cancel_scope.cancel()
    assert (status.oldest_ms, status.space.size_bytes) == (4, 10 * BLOCK_BYTES)
    assert status.space.is_shortened == is_shortened
    assert "the backup now begins at" in backup.said[0]


@pytest.mark.parametrize(
    ("free", "is_paused", "missing", "fitting"),
    [(35, False, 0, 0), (34, False, 7, 30), (21, True, 20, 20), (0, False, 41, 0), (0, True, 41, 20)],
)
async def test_a_shortage_is_reported_with_a_limit_that_cures_it(backup, free, is_paused, missing, fitting):
    """All in blocks. The reserve is 32, the floor 2, and a restore needs 9."""
    volume, status = Volume(backup.storage), backup.status
    volume.usage = lambda: Usage(256 * BLOCK_BYTES, free * BLOCK_BYTES, 0)
    volume.work_bytes = lambda _: 9 * BLOCK_BYTES
    status.space.is_paused = is_paused
    for _ in range(2):
        await limit_of(backup, Policy(), volume).apply(OWN)
    assert (status.missing_bytes, status.space.fitting_limit_bytes) == (
        missing * BLOCK_BYTES,
        fitting * BLOCK_BYTES,
    )
    assert (len(backup.said), len(backup.timeline().snapshots)) == (1 + bool(missing), 4)
    assert volume.read_record().default_limit_bytes == status.space.limit_bytes


@pytest.mark.parametrize(("is_shared", "fetched", "wanted"), [(False, 0, 2), (True, 0, 91), (True, 25, 106)])
def test_a_restore_needs_room_for_three_unpacked_copies(tmp_path, monkeypatch, is_shared, fetched, wanted):
    """All in blocks. The snapshot has 20 and its segment 10, but compressed each takes one."""
    backup, path = Backup(tmp_path), tmp_path / "file"
    for kind, after, revision, blocks in ((SEGMENT, 1, 2, 50), (SNAPSHOT, 2, 2, 20), (SEGMENT, 2, 3, 10)):
        path.write_bytes(bytes(blocks * BLOCK_BYTES))
        backup.repository.put_file(Entry(OWN, kind, 1, 1, after, revision), path)
    monkeypatch.setattr("clientctl.tools.backup.volume.shares_volume", lambda path: is_shared)
    volume = Volume(backup.storage)
    volume.snapshot_bytes = fetched * BLOCK_BYTES
    assert math.ceil(volume.work_bytes(backup.timeline()) / BLOCK_BYTES) == wanted


@pytest.mark.parametrize(
    ("chosen", "default", "fitting"), [(108, 0, 0), (109, 0, 74), (0, 140, 0), (0, 141, 74), (108, 141, 0)]
)
async def test_a_limit_that_the_volume_cannot_hold_is_reported_once(backup, chosen, default, fitting):
    """All in blocks. The backup takes 40, 100 are free, and the reserve is 32."""
    volume = Volume(backup.storage)
    volume.usage = lambda: Usage(256 * BLOCK_BYTES, 100 * BLOCK_BYTES, 0)
    volume.work_bytes = lambda _: 0
    volume.write_record(Record(default * BLOCK_BYTES, BLOCK_BYTES))
    for _ in range(2):
        await limit_of(backup, Policy(max_size_bytes=chosen * BLOCK_BYTES or None), volume).apply(OWN)
    assert backup.status.space.fitting_limit_bytes == fitting * BLOCK_BYTES
    assert sum("is too small for" in line for line in backup.said) == bool(fitting)


@pytest.mark.parametrize("copies", range(4))
async def test_the_guides_volume_holds_its_limit_during_a_verification_and_a_restore(backup, copies):
    volume, work_bytes = Volume(backup.storage), 3_700_000_000
    volume.usage = lambda: Usage(21 * 10**9, 21 * 10**9 - 40 * BLOCK_BYTES - copies * work_bytes // 3, 0)
    volume.work_bytes = lambda _: work_bytes
    await limit_of(backup, Policy(max_size_bytes=16 * 10**9), volume).apply(OWN)
    status = backup.status
    assert (status.space.limit_bytes, status.space.fitting_limit_bytes, status.missing_bytes) == (16e9, 0, 0)


async def test_the_reach_does_not_count_what_is_left_of_an_earlier_timeline(backup):
    later = TimelineId(2, 1)
    for at, kind in product((10, 11), (SNAPSHOT, VERIFIED)):
        backup.storage.write(Entry(later, kind, at, at, at, at, 0, "0" * 32).name, io.BytesIO(b"x"))
    await limit_of(backup, now_ms=12).apply(later)
    assert [it.snapshots[0].end_ms for it in backup.repository.timelines()] == [4, 11]
    assert backup.status.oldest_ms == 11


async def test_uploads_do_not_outrun_the_limit_until_its_next_turn(backup, tmp_path, monkeypatch):
    monkeypatch.setattr("clientctl.tools.backup.config.AUDIT_S_MAX", math.inf)
    limit = limit_of(backup, Policy(interval_s=math.inf, max_size_bytes=41 * BLOCK_BYTES))
    await limit.apply(OWN)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(limit.run)
        await trio.testing.wait_all_tasks_blocked()
        (path := tmp_path / "changes").write_bytes(os.urandom(3 * BLOCK_BYTES))
        backup.repository.put_file(Entry(OWN, SEGMENT, 5, 5, 4, 5), path)
        backup.status.succeeded("storing")
        await until_reported(backup.status, lambda: len(backup.timeline().snapshots) == 3)
        nursery.cancel_scope.cancel()
