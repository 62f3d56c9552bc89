"""What a running uploader stores and reports, and when, while its cluster and its storage fail."""

from dataclasses import replace
from itertools import pairwise

import pytest
import trio

from clientctl.connection.subscription import Stage
from clientctl.errors import HistoryForked, InvalidRequest, NotDone
from clientctl.tools.backup import config
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import OtherCluster, StorageError, VolumeFull
from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, VERIFIED, Entry, Mark, Segment, TimelineId
from clientctl.tools.backup.uploader.chain import Chain
from raftd.shared import errors
from tests.support.backup.uploading import problems
from tests.unit.backup.model import SETTLED_S, ModelBackup, ModelCluster

AUDITED_S = config.AUDIT_S_MAX + 2 * SETTLED_S


def age_s(model, run):
    return (model.clock() - run.status.complete_ms) / 1000


async def test_a_write_is_stored_within_the_interval(autojump_clock, model, cluster):
    run = await model.start(cluster)
    for key in "abc":
        revision = cluster.put(key, key)
        await trio.sleep(3.1)
        assert (run.status.revision, model.pairs()) == (revision, cluster.pairs())
        assert 0 < age_s(model, run) < 2.6
    metrics = {it.name: it.samples[0].value for it in run.status.metrics()}
    assert (metrics["raftd_backup_revision"], metrics["raftd_backup_failures"]) == (8, 0)
    assert metrics["raftd_backup_oldest_timestamp_seconds"] == model.timeline().first_ms / 1000
    assert (problems(model), run.has_said("backing up timeline 1 from revision 2")) == ([], 1)


async def test_an_idle_cluster_gets_an_empty_segment_each_minute(autojump_clock, model, cluster):
    run = await model.start(cluster, for_s=200)
    times_s = [it.end_ms / 1000 for it in model.timeline().of_kind(SNAPSHOT, SEGMENT)]
    assert [60 <= later - at < 63 for at, later in pairwise(times_s)] == [True] * 3
    assert age_s(model, run) < 2.6
    assert len(cluster.ages) == 39
    assert all(0 < age_ms < 2600 for age_ms in cluster.ages)


@pytest.mark.parametrize("fault", [NotDone(errors.UNAVAILABLE, "down"), 1000])
async def test_what_was_received_is_stored_without_the_cluster(autojump_clock, model, cluster, fault):
    run = await model.start(cluster)
    revision = cluster.put("last")
    await trio.sleep(0.5)
    cluster.faults["any"] = fault
    await trio.sleep(100)
    assert (run.status.revision, model.timeline().segments[-1].after) == (revision, revision - 1)
    assert age_s(model, run) > 100
    if isinstance(fault, Exception):
        cluster.faults.clear()
        await trio.sleep(SETTLED_S)
        assert [run.has_said(f"polling the cluster {it}") for it in ("failed; retrying", "works again")] == [
            1,
            1,
        ]
        assert (age_s(model, run) < 2.6, run.status.storage_failures) == (True, 0)


async def test_a_watch_that_lags_makes_the_backup_look_old(autojump_clock, model, cluster):
    run = await model.start(cluster)
    cluster.faults["receive"] = 100
    cluster.put("late")
    await trio.sleep(90)
    assert (age_s(model, run) > 90, model.timeline().segments) == (True, [])


@pytest.mark.parametrize("error", [StorageError("down"), VolumeFull("full")])
async def test_a_failing_storage_is_retried_and_nothing_is_claimed(autojump_clock, model, cluster, error):
    run, is_full = await model.start(cluster), isinstance(error, VolumeFull)
    model.storage.faults["write"] = error
    revision = cluster.put("a")
    await trio.sleep(50)
    status = run.status
    assert (status.revision, status.space.is_paused, run.has_said("has paused")) == (2, is_full, is_full)
    assert 14 <= status.failures == status.storage_failures <= 18
    assert cluster.ages[-1] > 45_000
    model.storage.faults.clear()
    await trio.sleep(30)
    assert (status.revision, status.space.is_paused, model.pairs()) == (revision, False, cluster.pairs())
    for activity in ("storing changes", "renewing the uploader's mark"):
        assert [run.has_said(f"{activity} {it}") for it in ("failed; retrying", "works again")] == [1, 1]


async def test_few_changes_wait_in_memory(autojump_clock, model, cluster, monkeypatch):
    monkeypatch.setattr(config, "SEGMENT_BYTES_MAX", 1500)
    run = await model.start(cluster)
    model.storage.faults["write"] = StorageError("down")
    revision = cluster.put(*"abcdefghij", value=bytes(1000))
    await trio.sleep(1)
    assert len(cluster.times_of("receive")) == 4
    model.storage.faults.clear()
    await trio.sleep(1.1)
    assert (run.status.revision, model.pairs()) == (revision, cluster.pairs())
    assert [it.revision - it.after for it in model.timeline().segments] == [2] * 5


async def test_a_stopping_uploader_stores_the_last_changes_and_says_that_it_has_left(
    autojump_clock, model, cluster
):
    run = await model.start(cluster)
    revision = cluster.put("last")
    await trio.sleep(0.5)
    await run.stop()
    assert model.pairs() == cluster.pairs()
    assert [(it.is_live, it.revision) for it in model.repository.marks()] == [(False, revision)]


async def test_the_mark_is_renewed_but_gains_no_turn_while_the_cluster_is_down(
    autojump_clock, model, cluster
):
    await model.start(cluster)
    marks = model.repository.marks()
    for is_down in (False, True, True):
        await trio.sleep(config.AUDIT_S_MAX)
        marks += model.repository.marks()
        if is_down:
            cluster.go_down()
    await trio.sleep(config.AUDIT_S_MAX)
    marks += model.repository.marks()
    assert (len(set(marks)), [it.turn for it in marks]) == (5, [1, 2, 3, 4, 4])


async def test_the_mark_follows_a_change_of_members(autojump_clock, model, cluster):
    await model.start(cluster)
    (before,), cluster.peer_url = model.repository.marks(), "moved"
    await trio.sleep(AUDITED_S)
    assert model.repository.marks()[0].members not in ("", before.members)


LOSSES = {
    "all": (lambda model: model.storage.objects.clear(), SETTLED_S),
    "the snapshot": (lambda model: model.remove(*model.timeline().snapshots), SETTLED_S),
    "the last segment": (lambda model: model.remove(model.segment_of(4)), SETTLED_S),
    "an earlier segment": (lambda model: model.remove(model.segment_of(3)), config.AUDIT_S_MAX),
    "a part of one": (
        lambda model: model.storage.objects.update({model.segment_of(3).name: b""}),
        config.AUDIT_S_MAX,
    ),
}


@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("lost", LOSSES)
async def test_a_loss_is_reported_until_it_is_repaired(autojump_clock, model, cluster, lost, goes_on):
    harm, noticed_s = LOSSES[lost]
    run = await model.start(cluster)
    for key in "ab":
        cluster.put(key)
        await trio.sleep(SETTLED_S)
    harm(model)
    cluster.put(*"c" * goes_on)
    cluster.faults["history"] = cluster.faults["save_snapshot"] = NotDone(errors.UNAVAILABLE, "later")
    cluster.faults["AuthStatus"] = 1
    with trio.fail_after(noticed_s):
        while not run.status.is_lost:
            await run.status.changed.wait()
    await trio.sleep(0.5)
    status = run.status
    assert (status.is_lost, status.revision, status.complete_ms, status.verified_ms) == (True, 0, 0, 0)
    assert status.failures == 1
    cluster.faults.clear()
    await trio.sleep(2 * SETTLED_S)
    assert (status.is_lost, status.revision, model.pairs()) == (False, cluster.revision, cluster.pairs())
    assert list(model.shape()) == [1]


async def test_the_servers_learn_that_the_backup_is_lost(autojump_clock, model, cluster):
    await model.start(cluster)
    model.storage.objects.clear()
    cluster.faults["save_snapshot"] = 100
    await trio.sleep(2 * SETTLED_S)
    assert cluster.ages[-1] > 365 * config.DAY_S * 1000


@pytest.mark.parametrize("has_lineage", [True, False])
@pytest.mark.parametrize("missed", ["puts", "a deletion"])
async def test_a_compaction_that_overtakes_the_watch_leaves_a_gap(autojump_clock, model, missed, has_lineage):
    cluster = ModelCluster(has_lineage=has_lineage)
    cluster.put("first", "second")
    run = await model.start(cluster)
    cluster.compacted = cluster.put("a", "b") if missed == "puts" else cluster.delete("first")
    revision = cluster.put("c")
    await trio.sleep(2 * SETTLED_S)
    assert model.shape() == {1: [(3, 3), (revision, revision)]}
    assert (run.status.revision, model.pairs(), problems(model)) == (revision, cluster.pairs(), [])


@pytest.mark.parametrize("noticed_by", ["a poll", "the watch", "the library"])
async def test_a_restored_cluster_gets_its_own_timeline(autojump_clock, model, cluster, noticed_by):
    run = await model.start(cluster)
    cluster.put("kept", "dropped")
    await trio.sleep(0.5)
    old, restored = cluster.pairs(), cluster.restored(2, 3)
    restored.put(*"ab" * (noticed_by != "a poll"))
    cluster.become(restored)
    if noticed_by == "the library":
        cluster.faults["receive"] = HistoryForked(cluster.revision)
    await trio.sleep(3 * SETTLED_S)
    assert (model.pairs(timeline=1), model.pairs(), run.error) == (old, cluster.pairs(), None)
    assert [it.is_live for it in model.repository.timelines()] == [False, True]


async def test_an_unrelated_cluster_at_the_endpoints_ends_the_uploader(autojump_clock, model, cluster):
    run = await model.start(cluster, new_timeline=True)
    cluster.become(ModelCluster(2))
    await trio.sleep(3 * SETTLED_S)
    assert (type(run.error), model.shape()) == (OtherCluster, {1: [(2, 2)]})


def elect(cluster):
    cluster.term += 1


def reconnect(cluster):
    cluster.sentinel.creations += 1
    cluster.sentinel = type(cluster.sentinel)(stage=Stage.LIVE, creations=1)


def disconnect(cluster):
    cluster.sentinel.stage = None
    cluster.sentinel = type(cluster.sentinel)(stage=Stage.LIVE, creations=1)


@pytest.mark.parametrize("sign", [elect, reconnect, disconnect])
@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("is_restored", [False, True])
async def test_an_etcd_is_compared_again_after_each_sign_of_a_restore(
    autojump_clock, model, sign, goes_on, is_restored
):
    """The restored one has the same id, revision and last change."""
    cluster = ModelCluster(has_lineage=False)
    cluster.put("first")
    run = await model.start(cluster)
    cluster.put("dropped", "same")
    await trio.sleep(SETTLED_S)
    old = cluster.pairs()
    if is_restored:
        cluster.become(cluster.clone(2))
        cluster.put("other", "same")
    sign(cluster)
    cluster.put(*"a" * goes_on)
    await trio.sleep(3 * SETTLED_S)
    assert (run.has_said("backing up"), model.pairs()) == (2, cluster.pairs())
    assert [len(it.snapshots) for it in model.repository.timelines()] == [1] * (1 + is_restored)
    if is_restored:
        assert model.pairs(timeline=1) == old


async def test_a_cluster_with_a_lineage_is_not_compared_again(autojump_clock, model, cluster):
    run = await model.start(cluster)
    elect(cluster)
    reconnect(cluster)
    cluster.put("a")
    await trio.sleep(SETTLED_S)
    assert (run.has_said("backing up"), model.pairs()) == (1, cluster.pairs())


async def test_changes_after_a_silent_rollback_are_not_spliced_on(autojump_clock, model, cluster):
    await model.start(cluster)
    cluster.put("dropped")
    await trio.sleep(SETTLED_S)
    old = cluster.pairs()
    cluster.become(cluster.clone(2))
    cluster.put("a", "b")
    await trio.sleep(3 * SETTLED_S)
    assert (model.pairs(timeline=1), model.pairs()) == (old, cluster.pairs())


async def test_a_refused_watch_is_tried_again(autojump_clock, model, cluster):
    run = await model.start(cluster)
    cluster.faults["receive"] = InvalidRequest(errors.PERMISSION_DENIED, "refused")
    cluster.put("a")
    await trio.sleep(SETTLED_S)
    assert 5 <= run.has_said("refused") <= 6
    cluster.faults.clear()
    await trio.sleep(SETTLED_S)
    assert (model.pairs(), model.snapshots()) == (cluster.pairs(), [2])


async def test_uploaders_of_one_cluster_share_a_timeline(autojump_clock, model, cluster):
    runs = [await model.start(cluster) for _ in range(2)]
    cluster.put("a")
    await trio.sleep(AUDITED_S)
    compared = len(cluster.times_of("hash_kv"))
    await trio.sleep(AUDITED_S)
    assert (len(cluster.times_of("hash_kv")), model.shape()) == (compared, {1: [(2, 3)]})
    assert [(it.has_said("backing up"), it.status.failures) for it in runs] == [(1, 0), (1, 0)]


async def test_an_uploader_moves_to_a_later_timeline_of_its_cluster(autojump_clock, model, cluster):
    await model.start(cluster)
    first, second = model.timeline().id, TimelineId(2, 1)
    for entry in model.timeline().entries:
        model.storage.objects[replace(entry, timeline=second).name] = model.storage.objects[entry.name]
    model.repository.put_mark(Mark(second, 1, 1, 2, "0"))
    await trio.sleep(AUDITED_S)
    cluster.put("a")
    await trio.sleep(SETTLED_S)
    assert model.shape() == {first.number: [(2, 2)], second.number: [(2, 3)]}


@pytest.mark.parametrize("kinds", [(SEGMENT,), (SNAPSHOT, VERIFIED)])
@pytest.mark.parametrize("is_ahead", [False, True])
async def test_objects_of_a_clone_in_the_timeline_are_noticed(
    autojump_clock, nursery, model, cluster, kinds, is_ahead
):
    clone, theirs = cluster.clone(), ModelBackup(model.directory, nursery)
    run = await model.start(cluster)
    cluster.put("of the original")
    await theirs.record(clone, "of the clone", *"a" * is_ahead, snapshot_interval_s=7)
    planted = [it.name for it in theirs.timeline().of_kind(*kinds) if it.revision > 2]
    model.storage.objects |= {name: theirs.storage.objects[name] for name in planted}
    await trio.sleep(AUDITED_S)
    assert (run.has_said("contains changes from a clone"), model.pairs()) == (1, cluster.pairs())


async def test_a_lease_is_recorded_and_its_ttl_asked_for_once(autojump_clock, model, cluster):
    await model.start(cluster)
    cluster.ttls = dict.fromkeys(range(1, 71), 60)
    cluster.faults["lease_time_to_live"] = 0.55
    await trio.sleep(3 * SETTLED_S)
    recorded = [model.repository.get_record(it, Segment).leases for it in model.timeline().segments]
    known = [sum(map(bool, it.values())) for it in recorded]
    assert known[-2:] == [4 * config.LEASE_LOOKUPS_IN_FLIGHT, 70]
    assert (recorded[-1], len(cluster.times_of("lease_time_to_live"))) == (cluster.ttls, 70)


async def test_old_objects_expire_once_a_later_snapshot_is_verified(autojump_clock, model, cluster):
    run = await model.start(cluster, snapshot_interval_s=20, keep_s=1, keep_daily=0, keep_weekly=0)
    revision = cluster.put("a")
    model.storage.faults["delete"] = StorageError("read-only")
    await trio.sleep(60)
    assert (model.snapshots()[0], run.has_said("deleting expired objects failed")) == (2, 1)
    model.storage.faults.clear()
    await trio.sleep(30)
    assert (model.snapshots()[0], run.has_said("deleting expired objects works")) == (revision, 1)
    assert (run.status.oldest_ms, model.pairs()) == (model.timeline().snapshots[0].end_ms, cluster.pairs())


async def test_a_day_without_an_uploader_expires_nothing(autojump_clock, model, cluster):
    await trio.sleep(config.DAY_S)
    await model.record(cluster, "a", snapshot_interval_s=4)
    before = set(model.timeline().entries)
    await trio.sleep(config.DAY_S)
    await model.start(cluster, for_s=AUDITED_S, keep_s=100, keep_daily=0, keep_weekly=0)
    assert before < set(model.timeline().entries)


async def test_an_emptied_storage_gets_the_same_timeline_of_an_etcd(autojump_clock, model):
    cluster = ModelCluster(has_lineage=False)
    await model.record(ModelCluster(2, has_lineage=False))
    await model.start(cluster, new_timeline=True)
    model.remove(*model.timeline().entries)
    await trio.sleep(2 * SETTLED_S)
    assert model.shape() == {1: [(1, 1)], 2: [(1, 1)]}


async def test_the_live_timeline_of_a_copy_disturbs_nothing(autojump_clock, model, cluster):
    runs = [await model.start(cluster), await model.start(cluster.restored(2))]
    await trio.sleep(AUDITED_S)
    assert [run.has_said("backing up") for run in runs] == [1, 1]


async def test_a_failing_audit_is_reported(autojump_clock, model, cluster):
    run = await model.start(cluster, max_size_bytes=1 << 30)
    model.storage.faults["list"] = StorageError("down")
    await trio.sleep(config.AUDIT_S_MAX)
    model.storage.faults.clear()
    await trio.sleep(config.AUDIT_S_MAX)
    for activity in ("checking the storage", "applying the size limit"):
        assert [run.has_said(f"{activity} {it}") for it in ("failed; retrying", "works again")] == [1, 1]


@pytest.mark.parametrize(
    ("after", "revision", "is_foreign"),
    [(3, 5, False), (5, 5, False), (6, 6, False), (4, 6, True), (5, 6, True)],
)
def test_another_uploaders_segment_is_compared_if_it_has_changes_after_our_snapshot(
    after, revision, is_foreign
):
    """A heartbeat has no changes, and those before the snapshot are not replayed."""
    identity = TimelineId(1, 1)
    base, ours = Entry(identity, SNAPSHOT, 1, 1, 5, 5), Entry(identity, SEGMENT, 2, 2, 5, 7)
    theirs = Entry(identity, SEGMENT, 3, 3, after, revision)
    assert (
        Chain(base, [ours]).foreign_objects(Timeline(identity, [base, ours, theirs])) == [theirs] * is_foreign
    )
