"""When an uploader takes a snapshot and verifies the backup, and what follows from a failure."""

import os
from dataclasses import replace
from itertools import pairwise

import pytest
import trio

from clientctl.errors import InvalidRequest, NotDone
from clientctl.tools.backup import config
from clientctl.tools.backup.errors import StorageError
from clientctl.tools.backup.objects import FAILED, VERIFIED, Check
from clientctl.tools.backup.size_limit import size_on_disk
from clientctl.tools.backup.snapshot_file import SnapshotFile
from raftd.shared import errors
from tests.unit.backup.model import SETTLED_S


def pauses_s(times_s):
    return [later - at for at, later in pairwise(times_s)]


def answers_once(cluster, method, other):
    """Let another cluster answer the next call."""

    async def answer(*arguments, **options):
        delattr(cluster, method)
        return await getattr(other, method)(*arguments, **options)

    setattr(cluster, method, answer)


async def test_each_task_is_repeated_at_its_interval(autojump_clock, model, cluster):
    run = await model.start(cluster, for_s=125, snapshot_interval_s=50, verify_interval_s=30)
    assert pauses_s(cluster.times_of("save_snapshot")) == pytest.approx([51.3, 51.3], abs=1.4)
    # A new snapshot is verified at once.
    assert pauses_s(cluster.times_of("hash_kv")) == pytest.approx([31, 20, 31, 20], abs=3)
    timeline = model.timeline()
    assert [timeline.verified_revision(it) for it in timeline.snapshots] == [2, 2, 2]
    assert (run.status.verified_ms, run.has_said("verified revision 2")) == (
        timeline.of_kind(VERIFIED)[-1].end_ms,
        5,
    )


async def test_a_slow_snapshot_is_followed_by_a_rest(autojump_clock, model, cluster):
    cluster.faults["save_snapshot"] = 10
    await model.start(cluster, for_s=125, snapshot_interval_s=1)
    assert pauses_s(cluster.times_of("save_snapshot")[1:]) == pytest.approx([51.3, 51.3], abs=1.4)


@pytest.mark.parametrize(("first_bytes", "snapshots"), [(0, [3, 6, 9]), (5000, [3, 9])])
async def test_changes_as_large_as_a_snapshot_cause_one(
    autojump_clock, model, cluster, monkeypatch, first_bytes, snapshots
):
    monkeypatch.setattr(config, "SNAPSHOT_AFTER_BYTES", 2500)
    cluster.put("large", value=os.urandom(first_bytes))
    await model.record(cluster, *[lambda: cluster.put("key", value=bytes(1000))] * 6)
    assert model.snapshots() == snapshots


async def test_a_snapshot_replaces_changes_before_they_exceed_the_size_limit(
    autojump_clock, model, cluster, monkeypatch
):
    monkeypatch.setattr(config, "EARLY_SNAPSHOT_BYTES_MIN", 1)
    await model.start(cluster, max_size_bytes=100_000)
    for _ in range(20):
        cluster.compacted = cluster.put("key", value=os.urandom(10_000))
        await trio.sleep(SETTLED_S)
        assert size_on_disk(model.timeline().entries) <= 100_000
    assert len(cluster.times_of("save_snapshot")) < 10
    assert model.pairs() == cluster.pairs()


@pytest.mark.parametrize("has_auth_revision", [True, False])
async def test_a_new_user_causes_a_snapshot(autojump_clock, model, cluster, has_auth_revision):
    if not has_auth_revision:
        cluster.faults["AuthStatus"] = InvalidRequest(errors.UNIMPLEMENTED, "etcd 3.4")
    before_ms, _, after_ms = await model.record(cluster, "a", lambda: cluster.users.append("ann"), "b")
    assert model.snapshots() == [2, 3]
    for time_ms, users in ((before_ms, []), (after_ms, [b"ann"])):
        with SnapshotFile(model.restore(time_ms=time_ms)[0]) as file:
            assert list(dict(file.rows(b"authUsers"))) == users


async def test_a_snapshot_during_which_users_change_is_repeated(autojump_clock, model, cluster):
    cluster.faults["save_snapshot"] = 1
    await model.start(cluster, for_s=0.5)
    cluster.users.append("ann")
    await trio.sleep(2 * SETTLED_S)
    assert [it.auth for it in model.timeline().snapshots] == [0, 3]


async def test_a_wrong_hash_is_recorded_and_retracts_the_backup_until_a_new_snapshot(
    autojump_clock, model, cluster
):
    run = await model.start(cluster, verify_interval_s=20)
    other = cluster.clone()
    other.put("b")
    cluster.put("a")
    answers_once(cluster, "hash_kv", other)
    cluster.faults["save_snapshot"] = NotDone(errors.UNAVAILABLE, "later")
    await trio.sleep(60)
    assert (run.status.is_lost, run.status.revision, run.has_said("backing up")) == (True, 0, 1)
    assert [it.revision for it in model.timeline().of_kind(FAILED)] == [3]
    assert (run.has_said("but the cluster had"), run.has_said("verified revision")) == (1, 1)
    cluster.faults.clear()
    await trio.sleep(60)
    assert (run.status.revision, model.snapshots(), model.pairs()) == (3, [2, 3], cluster.pairs())
    assert run.has_said("verifying a snapshot works again") == 1


async def test_another_uploaders_failed_verification_causes_a_snapshot(autojump_clock, model, cluster):
    run = await model.start(cluster)
    (check,) = model.timeline().of_kind(VERIFIED)
    model.repository.put_record(replace(check, kind=FAILED), model.repository.get_record(check, Check))
    await trio.sleep(config.AUDIT_S_MAX)
    assert (run.has_said("another uploader"), model.snapshots()) == (1, [2, 2])


@pytest.mark.parametrize("method", ["hash_kv", "save_snapshot"])
@pytest.mark.parametrize("member", ["is behind", "is of another cluster"])
async def test_the_answer_of_a_wrong_member_is_not_stored(autojump_clock, model, cluster, method, member):
    run = await model.start(cluster, snapshot_interval_s=10)
    other = cluster.clone(1) if member == "is behind" else cluster.restored(2, 1)
    other.put(*"a" * (member != "is behind"))
    answers_once(cluster, method, other)
    await trio.sleep(2 * SETTLED_S)
    assert (run.status.failures, model.snapshots(), model.timeline().of_kind(FAILED)) == (1, [2, 2], [])


@pytest.mark.parametrize("method", ["hash_kv", "save_snapshot"])
async def test_an_answer_from_after_a_rollback_is_not_stored(autojump_clock, model, cluster, method):
    await model.start(cluster, snapshot_interval_s=10)
    before = cluster.pairs()
    rolled_back, answer = cluster.clone(1), getattr(cluster, method)
    rolled_back.put("other")

    async def roll_back(*arguments, **options):
        cluster.become(rolled_back)
        return await answer(*arguments, **options)

    setattr(cluster, method, roll_back)
    await trio.sleep(3 * SETTLED_S)
    assert (model.repository.timelines()[0].of_kind(FAILED), model.pairs(timeline=1)) == ([], before)


async def test_a_failing_storage_fails_no_verification(autojump_clock, model, cluster):
    run = await model.start(cluster, verify_interval_s=10)
    model.storage.unreadable[model.timeline().snapshots[0].name] = StorageError("down")
    await trio.sleep(60)
    assert (run.status.is_lost, model.timeline().of_kind(FAILED), model.snapshots()) == (False, [], [2])
    assert 5 <= run.status.failures <= 10


async def test_a_verification_waits_for_the_changes(autojump_clock, model, cluster):
    run = await model.start(cluster, verify_interval_s=10)
    cluster.faults["receive"] = 20
    cluster.put("late")
    await trio.sleep(20 + SETTLED_S)
    assert (run.status.failures, [it.revision for it in model.timeline().of_kind(VERIFIED)]) == (0, [2, 3])


async def test_a_dead_endpoint_is_passed_over(autojump_clock, model, cluster):
    cluster.endpoints = ["dead", "n1", "n2"]
    cluster.faults["health of dead"] = NotDone(errors.UNAVAILABLE, "down")
    run = await model.start(cluster)
    assert (run.has_said("verified revision 2"), len(cluster.times_of("hash_kv"))) == (1, 1)
    assert cluster.times_of("health of n1")


async def test_a_snapshot_that_never_arrives_is_given_up(autojump_clock, model, cluster, monkeypatch):
    monkeypatch.setattr(config, "SNAPSHOT_TIMEOUT_S", 1)
    cluster.faults["save_snapshot"] = 100
    assert "did not arrive in time" in str((await model.start(cluster)).error)


async def test_a_snapshot_follows_one_of_its_revision_whatever_the_clock_says(autojump_clock, model, cluster):
    await model.record(cluster)
    (first,) = model.timeline().snapshots
    ahead = replace(first, begin_ms=first.end_ms + 10**9, end_ms=first.end_ms + 10**9)
    model.storage.objects[ahead.name] = model.storage.objects.pop(first.name)
    await model.record(cluster)
    assert [it.end_ms - ahead.end_ms for it in model.timeline().snapshots][:2] == [0, 1]


@pytest.mark.parametrize("max_size_bytes", [1, None])
async def test_unverified_snapshots_do_not_pile_up_above_the_limit(
    autojump_clock, model, cluster, max_size_bytes
):
    async def fails(*_, **__):
        cluster.put("key")
        raise NotDone(errors.UNAVAILABLE, "the cluster is busy")

    cluster.hash_kv = fails
    await model.start(cluster, for_s=300, snapshot_interval_s=10, max_size_bytes=max_size_bytes)
    assert (len(model.snapshots()) == 1) == bool(max_size_bytes)
