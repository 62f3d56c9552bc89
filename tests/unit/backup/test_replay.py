"""What a restore and a verification make of a backup, whole or harmed."""

import os
from dataclasses import replace
from unittest.mock import patch

import msgspec
import pytest
import trio

from clientctl.errors import NotDone
from clientctl.tools.backup import config
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import BackupError, Mismatch, StorageError
from clientctl.tools.backup.moments import backdated
from clientctl.tools.backup.objects import (
    FAILED,
    SEGMENT,
    SNAPSHOT,
    VERIFIED,
    Check,
    Entry,
    Segment,
    TimelineId,
)
from clientctl.tools.backup.snapshot_file import SnapshotFile
from clientctl.tools.backup.verification import verify
from raftd.backup.snapshot_reader import is_of_etcd
from raftd.shared import errors
from raftd.shared.lineage import Lineage
from tests.support.backup.uploading import problems
from tests.unit.backup.model import SETTLED_S, ModelCluster


def rewrite(model, entry, **fields):
    """Replace a segment by one with other contents, and the right checksum."""
    segment = model.repository.get_record(entry, Segment)
    model.remove(entry)
    return model.repository.put_record(entry, msgspec.structs.replace(segment, **fields))


def leases_at(model, *moment, **options):
    path, restored = model.restore(*moment, **options)
    with SnapshotFile(path) as file:
        return file.leases(), restored.guessed_ttls


def snapshot(cluster):
    """Return a step that causes a snapshot."""
    return lambda: cluster.users.append(str(len(cluster.users)))


async def test_each_revision_and_time_is_restored(autojump_clock, model, cluster):
    steps = "a", lambda: cluster.put("b", "c"), snapshot(cluster), lambda: cluster.delete("a"), "d"
    times_ms = await model.record(cluster, *steps)
    for revision in range(2, cluster.revision + 1):
        assert model.pairs(revision) == cluster.pairs(revision)
    for time_ms, revision in zip(times_ms, (3, 5, 5, 6, 7), strict=True):
        path, restored = model.restore(time_ms=time_ms)
        assert (restored.revision, restored.stale_auth_ms, restored.bypassed) == (revision, None, [])
        assert 0 < time_ms - restored.seen_ms < 1000 * SETTLED_S
        with SnapshotFile(path) as file:
            assert (file.lineage(revision), path.stat().st_mode & 0o777) == (cluster.lineage, 0o600)
    assert list(verify(model.repository, model.timeline())) == [2, 5]


async def test_a_time_within_a_segment_has_the_changes_that_were_seen_by_then(autojump_clock, model, cluster):
    run = await model.start(cluster, interval_s=100)
    for key in "abc":
        cluster.put(key)
        await trio.sleep(1)
    await run.stop()
    (entry,) = model.timeline().segments
    for batch in model.repository.get_record(entry, Segment).batches:
        restored = [model.restore(time_ms=batch.seen_ms - back)[1] for back in (0, 1)]
        assert [it.revision for it in restored] == [batch.revision, batch.revision - 1]
        assert restored[0].seen_ms == batch.seen_ms
    model.damage(entry)
    with pytest.raises(BackupError, match="checksum does not match; --rev 2 restores"):
        model.restore(time_ms=entry.begin_ms)
    assert model.restore(time_ms=entry.begin_ms - 1)[1].revision == 2


def events_of(model, revision):
    return model.repository.get_record(model.segment_of(revision), Segment).batches


HARMS = {
    "checksum does not match": lambda model, entry: model.damage(entry),
    "is missing": lambda model, entry: model.remove(entry),
    "is misnamed: it ends at revision 3": lambda model, entry: rewrite(model, entry, batches=[]),
    "revision 5 follows 3": lambda model, entry: rewrite(model, entry, batches=events_of(model, 5)),
    "revision 3 follows 4": lambda model, entry: rewrite(
        model, entry, batches=events_of(model, 4) + events_of(model, 3)
    ),
    "events cannot be read": lambda model, entry: rewrite(
        model, entry, batches=[msgspec.structs.replace(events_of(model, 4)[0], response=b"\xff")]
    ),
    "not in a format that this release can read": lambda model, entry: rewrite(model, entry, format=2),
}


@pytest.mark.parametrize("has_duplicate", [False, True])
@pytest.mark.parametrize("harm", HARMS)
async def test_a_bad_segment_is_named_unless_another_stands_in(
    autojump_clock, model, cluster, harm, has_duplicate
):
    await model.record(cluster, "a", "b", "c")
    entry = model.segment_of(4)
    segment = model.repository.get_record(entry, Segment)
    HARMS[harm](model, entry)
    if has_duplicate:
        model.repository.put_record(replace(entry, end_ms=entry.end_ms + 1), segment)
        assert model.pairs() == cluster.pairs()
        return
    with pytest.raises(BackupError, match=f"{harm}.*--rev 3 restores"):
        model.restore()
    assert model.pairs(3) == cluster.pairs(3)


@pytest.mark.parametrize("content", [b"not a database", bytes(1 << 16)], ids=["short", "long"])
async def test_an_earlier_snapshot_stands_in_for_a_bad_one(autojump_clock, model, cluster, tmp_path, content):
    await model.record(cluster, "a", snapshot(cluster), "b")
    first, second = model.timeline().snapshots
    model.remove(second)
    (tmp_path / "bad").write_bytes(content)
    bad = model.repository.put_file(second, tmp_path / "bad")
    _, restored = model.restore()
    assert ([it.name for it in restored.bypassed], restored.stale_auth_ms) == ([bad.name], first.end_ms)
    assert model.pairs() == cluster.pairs()


async def test_users_come_from_the_snapshot_that_has_followed_their_change(autojump_clock, model, cluster):
    def add_user():
        cluster.users.append("ann")
        cluster.faults["save_snapshot"] = NotDone(errors.UNAVAILABLE, "later")

    await model.record(cluster, add_user, "a", "b", cluster.faults.clear, "c", "d", "e", snapshot(cluster))
    assert model.snapshots()[1] > 3
    path, restored = model.restore(3)
    with SnapshotFile(path) as file:
        assert (list(dict(file.rows(b"authUsers"))), restored.stale_auth_ms) == ([b"ann"], None)


async def test_a_snapshot_from_before_an_upgrade_gets_the_lineage(autojump_clock, model):
    cluster = ModelCluster(has_lineage=False)
    for lineage in (None, Lineage(1)):
        cluster.lineage = lineage
        await model.record(cluster, "a")
        with SnapshotFile(model.restore()[0]) as file:
            assert (file.lineage(cluster.revision), model.snapshots()) == (lineage, [1])


async def test_the_leases_are_those_of_the_moment(autojump_clock, model, cluster):
    def hand_over():
        cluster.ttls = {2: 20}
        cluster.put("held", lease=2)

    cluster.ttls = {1: 10}
    cluster.put("held", lease=1)
    steps = lambda: cluster.ttls.update({3: 30}), hand_over, lambda: cluster.delete("held")
    began_ms = model.clock() + 1000
    times_ms = await model.record(cluster, *steps, lambda: cluster.ttls.clear())
    found = [leases_at(model, time_ms=it)[0] for it in (began_ms, *times_ms)]
    assert found == [{1: 10}, {1: 10, 3: 30}, {2: 20}, {2: 20}, {}]


DAY_S, LIMIT = config.DAY_S, config.LEASE_SEARCH_SEGMENTS


@pytest.mark.parametrize(
    ("before", "at", "later", "wanted", "is_guessed"),
    [
        ({}, {9: 50}, [], 50, False),
        ({9: 50}, {}, [], 50, False),
        ({}, {}, [{9: 0}] * LIMIT + [{9: 50}], 50, False),
        ({}, {}, [{}] * (LIMIT - 1) + [{9: 0}, {}, {9: 50}, {9: 60}], 50, False),
        ({}, {}, [{}] * LIMIT + [{9: 50}], DAY_S, True),
        ({}, {9: 0, 8: 2 * DAY_S}, [], 2 * DAY_S, True),
    ],
)
async def test_a_keys_lease_gets_a_recorded_ttl_or_a_long_one(
    autojump_clock, model, cluster, before, at, later, wanted, is_guessed
):
    await model.record(cluster, "before", lambda: cluster.put("held", lease=9), *"x" * len(later))
    for entry, leases in zip(model.timeline().segments, [before, at, *later], strict=True):
        rewrite(model, entry, leases=leases)
    leases, guessed = leases_at(model, 4)
    assert (leases[9], guessed) == (wanted, {9: wanted} if is_guessed else {})


@pytest.mark.parametrize(
    ("change", "listed", "lived_s", "wanted"),
    [
        ("delete", {}, 0, 60),
        ("put", {}, 0, 60),
        ("delete", {}, 500, pytest.approx(500, abs=3 * SETTLED_S)),
        ("delete", {9: 0}, 0, DAY_S),
    ],
)
async def test_a_lease_that_has_ended_unseen_gets_the_time_that_it_lived(
    autojump_clock, model, cluster, change, listed, lived_s, wanted
):
    def end():
        autojump_clock.jump(lived_s)
        getattr(cluster, change)("held")

    await model.record(cluster, "before", lambda: cluster.put("held", lease=9), end)
    rewrite(model, model.segment_of(5), leases=listed)
    assert leases_at(model, 4) == ({9: wanted}, {9: DAY_S} if listed else {})


@pytest.mark.parametrize("known_to", ["the base", "the next snapshot"])
async def test_a_ttl_is_also_taken_from_a_snapshot(autojump_clock, model, cluster, known_to):
    cluster.ttls = {9: 50} if known_to == "the base" else {}
    steps = "a", lambda: cluster.put("held", lease=9), "b", lambda: cluster.ttls.update({9: 50})
    await model.record(cluster, *steps, *[snapshot(cluster)] * (known_to != "the base"))
    for entry in model.timeline().segments:
        rewrite(model, entry, leases={})
    assert leases_at(model, 4) == ({9: 50}, {})


async def test_a_time_is_refused_only_if_a_lost_segment_had_begun_by_then(autojump_clock, model, cluster):
    await model.record(cluster, "a", "b", "c")
    lost = model.segment_of(4)
    model.remove(lost)
    assert model.restore(time_ms=lost.begin_ms - 1)[1].revision == 3
    with pytest.raises(BackupError, match="segment is missing; --rev 3 restores"):
        model.restore(time_ms=lost.begin_ms)


async def test_a_lost_end_prevents_no_earlier_moment(autojump_clock, model, cluster):
    await model.record(cluster, "a", "b")
    model.remove(model.segment_of(4))
    assert model.pairs(time_ms=model.timeline().last_ms) == model.pairs(3) == cluster.pairs(3)
    (problem,) = problems(model)
    assert "had reached revision 4" in problem


@pytest.mark.parametrize(
    ("minutes", "wanted"),
    [
        ([1, 2, 9], []),
        ([1, 9, 2, 3], [4, 5]),
        ([1, 9, 9, 2], [5]),
        ([1, 5.5, 4.5], []),
        ([1, 5.5, 4.4], [4]),
        ([1, 5, 2], []),
        ([1, 9, 5], [4]),
        ([1, 10**9, 2], []),
    ],
)
def test_what_follows_a_later_time_is_not_believed(minutes, wanted):
    """Each segment has one revision, from 2 on. The time asked for is minute 5."""
    own, times_ms = TimelineId(1, 1), [round(it * 60_000) for it in minutes]
    entries = [Entry(own, SNAPSHOT, 0, 0, 1, 1)]
    entries += [Entry(own, SEGMENT, at, at, after, after + 1) for after, at in enumerate(times_ms, 1)]
    assert [it.revision for it in backdated(Timeline(own, entries), 300_000)] == wanted
    # Another uploader has stored all of these changes in time.
    entries += [Entry(own, SEGMENT, 1, 1, it.after, it.revision) for it in entries[1:]]
    assert backdated(Timeline(own, entries), 300_000) == []


@pytest.mark.parametrize(
    ("harm", "victim", "wanted"),
    [
        ("damage", lambda it: it.snapshots[0], ["checksum does not match"] * 2),
        ("remove", lambda it: it.snapshots[1], ["snapshot is missing"]),
        ("damage", lambda it: it.segments[-1], ["checksum does not match"]),
        ("remove", lambda it: it.segments[-2], ["segment is missing"]),
        ("damage", lambda it: it.of_kind(VERIFIED)[0], ["checksum does not match"]),
    ],
)
async def test_a_verification_names_each_bad_object(autojump_clock, model, cluster, harm, victim, wanted):
    await model.record(cluster, "a", "b", snapshot(cluster), "c", "d")
    entry = victim(model.timeline())
    getattr(model, harm)(entry)
    found = problems(model)
    assert len(found) == len(wanted)
    assert all(entry.name in problem and text in problem for problem, text in zip(found, wanted, strict=True))


async def test_expired_objects_are_not_missed(autojump_clock, model, cluster):
    await model.record(cluster, "a", "b", snapshot(cluster), "c")
    model.remove(
        *[it for it in model.timeline().entries if it.position < model.timeline().snapshots[1].position]
    )
    assert list(verify(model.repository, model.timeline())) == [4]


async def failed_at_revision_5(model, cluster, hash_of):
    """Snapshots of revisions 2 and 3, and checks of the second: passed at 4, failed at 5."""
    await model.record(cluster, "a", snapshot(cluster), "b", "c", "d")
    base = model.timeline().snapshots[1]
    for kind, revision, source in ((VERIFIED, 4, cluster), (FAILED, 5, hash_of)):
        check = Check(1, (await source.hash_kv("n1", None, revision)).hash, 0, base.name)
        entry = Entry(base.timeline, kind, base.end_ms, model.clock(), base.revision, revision)
        entry = model.repository.put_record(entry, check)
    return entry


@pytest.mark.parametrize("check_is", ["whole", "damaged"])
async def test_nothing_is_restored_beyond_the_last_passed_verification(
    autojump_clock, model, cluster, check_is
):
    other = cluster.clone()
    other.put(*"wxyz")
    failed = await failed_at_revision_5(model, cluster, other)
    if check_is == "damaged":
        model.damage(failed)
    assert model.pairs(4) == cluster.pairs(4)
    for revision in (5, 6):
        with pytest.raises(Mismatch, match="--rev 4 is the last" if check_is == "whole" else "checksum"):
            model.restore(revision)


async def test_a_failed_verification_whose_cause_is_gone_prevents_nothing(autojump_clock, model, cluster):
    await failed_at_revision_5(model, cluster, cluster)
    assert model.pairs() == cluster.pairs()
    model.damage(model.segment_of(5))
    with pytest.raises(BackupError, match="checksum does not match"):
        model.restore()


@pytest.mark.parametrize("number", [0, 1])
async def test_a_failing_storage_is_not_taken_for_a_verdict(autojump_clock, model, cluster, number):
    other = cluster.clone()
    other.put(*"wxyz")
    await failed_at_revision_5(model, cluster, other)
    model.storage.unreadable[model.timeline().snapshots[number].name] = StorageError("down")
    for use in (model.restore, lambda: problems(model)):
        with pytest.raises(StorageError):
            use()


async def test_a_snapshot_with_another_revision_than_its_name_is_refused(autojump_clock, model, cluster):
    await model.record(cluster, "a")
    (entry,) = model.timeline().snapshots
    model.storage.objects[replace(entry, after=3, revision=3).name] = model.storage.objects.pop(entry.name)
    with pytest.raises(BackupError, match="is misnamed: it holds revision 2"):
        model.restore()


async def test_the_file_is_durable_before_it_has_its_name(autojump_clock, model, cluster):
    await model.record(cluster)
    synced = []
    with patch("os.fsync", lambda it: synced.append((os.fstat(it).st_ino, [*model.directory.glob("*.db")]))):
        path, _ = model.restore()
    assert (path.stat().st_ino, []) in synced


async def test_a_verification_follows_compaction(autojump_clock, model, cluster):
    def compact(revision):
        cluster.compacted = revision

    cluster.put("replaced", "deleted", "kept")
    steps = "replaced", lambda: cluster.delete("deleted"), lambda: compact(4), lambda: compact(6), "kept"
    await model.record(cluster, *steps, verify_interval_s=4)
    assert (problems(model), model.timeline().of_kind(FAILED), model.snapshots()) == ([], [], [5])
    assert model.timeline().of_kind(VERIFIED)[-1].revision == cluster.revision


@pytest.mark.parametrize(
    ("keys", "wanted"),
    [(["job/1a"], 60), (["/locks/job"], 60), (["job/1b"], DAY_S), (["job/1a", "data"], DAY_S)],
)
async def test_a_lock_that_was_held_at_the_end_is_soon_free(autojump_clock, model, cluster, keys, wanted):
    await model.record(cluster, "before", lambda: cluster.put(*keys, lease=0x1A))
    assert leases_at(model, cluster.revision) == ({0x1A: wanted}, {0x1A: DAY_S} if wanted == DAY_S else {})


async def test_a_moment_of_an_etcds_backup_is_no_migration(autojump_clock, model, cluster, monkeypatch):
    await model.record(cluster, "a", "b")
    rows = SnapshotFile.rows
    with monkeypatch.context() as patched:
        mark = [(b"consistent_index", bytes(8))]
        patched.setattr(
            SnapshotFile,
            "rows",
            lambda file, name, *more: mark if name == b"meta" else rows(file, name, *more),
        )
        path, _ = model.restore(3)
    assert not is_of_etcd(path)
