"""Which timeline a starting uploader continues or begins, and which cluster it refuses."""

import errno
from dataclasses import replace

import pytest
import trio

from clientctl.errors import InvalidRequest
from clientctl.tools.backup import config, lineage
from clientctl.tools.backup.errors import Diverged, OtherCluster, StorageError, VolumeFull
from clientctl.tools.backup.objects import FAILED, VERIFIED, Check, Mark, TimelineId
from raftd.shared import errors
from raftd.shared.lineage import Lineage
from tests.unit.backup.model import SETTLED_S, ModelCluster

GONE_S = config.LIVE_S + 2 * SETTLED_S


async def recorded(model, has_lineage):
    """Return a cluster whose backup has a snapshot of revision 2, and segments for 3 and 4."""
    cluster = ModelCluster(has_lineage=has_lineage)
    cluster.put("first")
    await model.record(cluster, "a", "b")
    return cluster


def fail_verification(model, cluster):
    (check,) = model.timeline().of_kind(VERIFIED)
    model.repository.put_record(replace(check, kind=FAILED), model.repository.get_record(check, Check))


def compact(model, cluster):
    cluster.compacted = cluster.revision


def roll_back(*keys):
    def change(model, cluster):
        cluster.become(cluster.clone(2))
        cluster.put(*keys)

    return change


def remove_marks(model, cluster):
    model.remove(*model.repository.marks())
    compact(model, cluster)


CONTINUED, GAP = {1: [(2, 5)]}, {1: [(2, 4), (5, 5)]}
BESIDE = {1: [(2, 4)], 2: [(5, 5)]}
MEANWHILE = {
    "nothing": (lambda model, cluster: None, CONTINUED, CONTINUED),
    "a compaction": (compact, GAP, BESIDE),
    "that, after a release without marks": (remove_marks, BESIDE, BESIDE),
    "a failed verification": (fail_verification, GAP, BESIDE),
    "damage to the snapshot": (lambda model, _: model.damage(model.timeline().snapshots[0]), GAP, BESIDE),
    "damage to a segment": (lambda model, _: model.damage(model.segment_of(3)), GAP, BESIDE),
    "damage to the last segment": (lambda model, _: model.damage(model.segment_of(4)), CONTINUED, BESIDE),
    "a rollback": (roll_back(), *[{1: [(2, 4)], 2: [(2, 2)]}] * 2),
    "a rollback and other changes": (roll_back("c", "d", "e"), BESIDE, BESIDE),
    "a rollback and the same last change": (roll_back("c", "b", "e"), BESIDE, BESIDE),
}
"""What has happened, and the result for a cluster with a lineage and for an etcd."""


@pytest.mark.parametrize("has_lineage", [True, False])
@pytest.mark.parametrize("event", MEANWHILE)
async def test_a_timeline_is_continued_only_if_it_is_certainly_the_clusters(
    autojump_clock, model, event, has_lineage
):
    happen, of_raftd, of_etcd = MEANWHILE[event]
    cluster = await recorded(model, has_lineage)
    cluster.put("missed")
    happen(model, cluster)
    run = await model.start(cluster)
    assert (model.shape(), run.error) == (of_raftd if has_lineage else of_etcd, None)
    assert (run.status.revision, model.pairs()) == (cluster.revision, cluster.pairs())


async def test_a_restart_reports_what_the_backup_already_has(autojump_clock, model):
    cluster = await recorded(model, has_lineage=True)
    (check,) = model.timeline().of_kind(VERIFIED)
    future = replace(check, end_ms=check.end_ms + 1000 * config.DAY_S)
    model.repository.put_record(future, model.repository.get_record(check, Check))
    cluster.faults["hash_kv"] = 3
    status = (await model.start(cluster)).status
    assert (status.revision, status.verified_ms, status.oldest_ms) == (4, check.end_ms, check.begin_ms)


@pytest.mark.parametrize("has_lineage", [True, False])
@pytest.mark.parametrize(
    "other", ["restored", "restored twice", "empty", "an unrelated cluster", "an unrelated cluster, by order"]
)
async def test_another_cluster_must_descend_from_the_backup(autojump_clock, model, other, has_lineage):
    cluster = (await recorded(model, has_lineage)).restored(2, 3)
    if other == "restored twice":
        cluster = cluster.restored(3)
    elif other != "restored":
        cluster = ModelCluster(2, has_lineage=has_lineage)
    cluster.put(*"xyz" * (other != "empty"))
    before = dict(model.storage.objects)
    run = await model.start(cluster, new_timeline=other.endswith("order"))
    if other in ("empty", "an unrelated cluster"):
        assert (type(run.error), model.storage.objects) == (OtherCluster, before)
    else:
        assert (list(model.shape()), model.pairs()) == ([1, 2], cluster.pairs())


async def test_equal_keys_do_not_make_another_lineage_a_relative(autojump_clock, model):
    cluster = (await recorded(model, has_lineage=True)).restored(2)
    cluster.lineage = Lineage(2)
    assert isinstance((await model.start(cluster)).error, OtherCluster)


async def test_a_restored_etcd_that_has_become_raftd_is_recognized_by_its_keys(autojump_clock, model):
    cluster = (await recorded(model, has_lineage=False)).restored(2)
    cluster.lineage = Lineage(2)
    assert ((await model.start(cluster)).error, list(model.shape())) == (None, [1, 2])


@pytest.mark.parametrize(
    ("compacted", "damaged", "is_recognized"), [(0, [0], True), (0, [0, 1], False), (5, [], False)]
)
async def test_a_restored_etcd_is_recognized_by_any_version_that_both_have(
    autojump_clock, model, compacted, damaged, is_recognized
):
    cluster = ModelCluster(has_lineage=False)
    cluster.put("key")
    await model.record(cluster, "key", lambda: cluster.users.append("ann"))
    for number in damaged:
        model.damage(model.timeline().snapshots[number])
    restored = cluster.restored(2)
    restored.put("key", "key")
    restored.compacted = compacted
    assert ((await model.start(restored)).error is None) == is_recognized


@pytest.mark.parametrize("clone_has", ["the same history", "its own changes", "fewer changes"])
@pytest.mark.parametrize("original", ["runs", "has stopped", "was killed"])
async def test_a_clone_is_refused_while_the_original_is_backed_up(
    autojump_clock, model, cluster, clone_has, original
):
    clone = cluster.clone()
    cluster.put(*"a" * (clone_has != "the same history"))
    clone.put(*"b" * (clone_has == "its own changes"))
    run = await model.start(cluster)
    (mark,) = model.repository.marks()
    if original != "runs":
        await run.stop()
    if original == "was killed":
        model.repository.put_mark(mark)
    run = await model.start(clone, for_s=SETTLED_S if original == "has stopped" else GONE_S)
    if original == "runs":
        assert ("one of the two is a clone" in str(run.error), list(model.shape())) == (True, [1])
    else:
        assert (run.status.revision, len(model.shape())) == (
            clone.revision,
            1 + (clone.events != cluster.events),
        )


async def test_a_clone_gets_its_own_timeline_by_order_and_the_original_stays(autojump_clock, model, cluster):
    await model.start(cluster)
    clone = cluster.clone()
    await model.start(clone, new_timeline=True, for_s=GONE_S)
    cluster.put("a")
    await trio.sleep(GONE_S)
    assert model.shape() == {1: [(2, 3)], 2: [(2, 2)]}


async def test_the_number_of_a_removed_timeline_is_not_used_again(autojump_clock, model, cluster):
    for number, turn in ((5, 1), (1, 2)):
        model.repository.put_mark(Mark(TimelineId(number, 1), 0, turn, 1000, "0", is_live=False))
    await model.start(cluster)
    assert model.timeline().id.number == 6


async def test_a_wrong_setting_ends_a_starting_uploader(autojump_clock, model):
    cluster = await recorded(model, has_lineage=True)
    before = dict(model.storage.objects)
    for faults, method, error in (
        (cluster.faults, "AuthStatus", InvalidRequest(errors.PERMISSION_DENIED, "no administrator")),
        (model.storage.faults, "list", StorageError("no such bucket")),
        (model.storage.faults, "read", StorageError("access denied")),
    ):
        faults[method] = error
        assert (await model.start(cluster)).error is error
        faults.clear()
    cluster.lineage = Lineage(2)
    assert isinstance((await model.start(cluster)).error, Diverged)
    assert model.storage.objects == before


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
async def test_a_snapshot_stands_in_for_a_replay_that_does_not_fit(autojump_clock, model, monkeypatch, code):
    def compare(*arguments):
        raise OSError(code, "failed")

    cluster = await recorded(model, has_lineage=True)
    monkeypatch.setattr(lineage, "compare", compare)
    run = await model.start(cluster)
    assert (run.error is None, model.snapshots()) == (
        (True, [2, 4]) if code == errno.ENOSPC else (False, [2])
    )


async def test_a_full_volume_at_the_start_is_waited_out_and_reported(autojump_clock, model):
    cluster = await recorded(model, has_lineage=True)
    cluster.compacted = cluster.put("a", "b")
    model.storage.faults["write"] = VolumeFull("full")
    run = await model.start(cluster, for_s=121)
    assert (run.error, run.status.space.is_paused) == (None, True)
    assert 120_000 < cluster.ages[-1] < 130_000
    assert (
        pytest.approx(30, abs=1)
        == cluster.times_of("save_snapshot")[-1] - cluster.times_of("save_snapshot")[-2]
    )
    model.storage.faults.clear()
    await trio.sleep(30)
    assert (run.has_said("resuming works again"), model.pairs()) == (1, cluster.pairs())
