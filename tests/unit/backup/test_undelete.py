"""Which past of a running cluster `undelete` finds in a backup."""

import math
from contextlib import closing

import pytest

from clientctl.tools.backup.errors import BackupError, Damaged, StorageError
from clientctl.tools.backup.moments import Moment
from clientctl.tools.backup.undelete import (
    choose_own,
    find_deleted,
    find_shared_moment,
    history_of,
    read_past,
    recorded_deletions,
)
from tests.unit.backup.model import ModelCluster

APP = b"app/", b"app0"


async def history(model, cluster):
    return await history_of(cluster, model.repository, model.repository.timelines())


def numbers(found):
    return [(timeline.id.number, shared) for timeline, shared in found]


def keys_of(past):
    return [key.decode() for (key,) in past._file.execute("SELECT key FROM pairs ORDER BY key")]


async def test_the_ancestors_count_up_to_their_forks(autojump_clock, model, cluster):
    await model.record(cluster, "shared", "dropped")
    assert numbers(await history(model, ModelCluster(9))) == []
    child = cluster.restored(2, 3)
    assert numbers(await history(model, child)) == [(1, 3)]
    child.put("a")
    await model.record(child, "b")
    found = await history(model, child)
    assert numbers(found) == [(2, math.inf), (1, 3)]
    assert numbers(await history(model, cluster)) == [(1, math.inf)]
    began_ms = found[0][0].first_ms
    for revision, time_ms, wanted in [
        (4, None, 2),
        (3, None, 1),
        (None, began_ms, 2),
        (None, began_ms - 1, 1),
    ]:
        assert choose_own(found, revision, time_ms)[0][0].id.number == wanted
    for given, revision, time_ms, what in [
        (found, 1, None, "that"),
        (found, None, 1, "that"),
        ([], None, None, "this"),
    ]:
        with pytest.raises(BackupError, match=f"known to contain {what}"):
            choose_own(given, revision, time_ms)
    parent = model.repository, *found[1]
    assert [find_shared_moment(*parent, revision, None) for revision in (None, 2)] == [Moment(3), Moment(2)]
    for moment in ((4, None), (None, began_ms)):
        with pytest.raises(BackupError, match="diverged from timeline 1 at revision 3"):
            find_shared_moment(*parent, *moment)


@pytest.mark.parametrize("has_lineage", [True, False])
async def test_timelines_with_one_cluster_id_are_told_apart_by_their_hashes(
    autojump_clock, model, has_lineage
):
    cluster = ModelCluster(has_lineage=has_lineage)
    cluster.put("first")
    other = cluster.clone()
    await model.record(cluster, "a")
    # Nothing tells whose an etcd's only timeline is.
    assert numbers(await history(model, ModelCluster(9, has_lineage=False))) == [(1, math.inf)]
    await model.record(other, "b", "c")
    assert numbers(await history(model, other)) == [(2, math.inf)]
    assert numbers(await history(model, cluster.restored(2))) == []
    for compacted, wanted in ((0, [(1, math.inf)]), (3, [(1, math.inf)])):
        cluster.compacted = compacted
        assert numbers(await history(model, cluster)) == wanted
    other.compacted = other.put("d")
    assert numbers(await history(model, other)) == []
    cluster.compacted = cluster.put("e")
    assert numbers(await history(model, cluster)) == [(1, math.inf)]
    cluster.compacted = 0
    model.storage.faults["read"] = StorageError("down")
    with pytest.raises(StorageError):
        await history(model, cluster)


@pytest.mark.parametrize(
    ("keys", "wanted"),
    [((b"b", b""), "b"), ((b"b", b"d"), "bc"), ((b"b", b"\0"), "bcd"), ((b"\0", b"\0"), "abcd")],
)
async def test_the_past_has_the_live_keys_of_the_range(autojump_clock, model, cluster, keys, wanted):
    await model.record(cluster, lambda: (cluster.put(*"abcd"), cluster.delete("first"), cluster.put("e")))
    with closing(read_past(model.repository, model.timeline(), keys, Moment(7))) as past:
        assert keys_of(past) == list(wanted)
        past.keep_only({b"b"})
        pairs = past.pairs()
        assert [(await pairs.next()).key, await pairs.next()] == [b"b", None]


async def deleted(model, cluster):
    """Return the revision before the last deletion in the range, and the keys then."""
    found, present = await history(model, cluster), {it.key.decode() for it in cluster.pairs()}
    recorded = recorded_deletions(model.repository, found, APP, with_leased=False)
    past = find_deleted(model.repository, found, APP, recorded, lambda past: set(keys_of(past)) - present)
    if past is None:
        return None
    with closing(past):
        return past.revision, keys_of(past)


async def test_the_last_deletion_of_a_key_without_a_lease_is_found(autojump_clock, model, cluster):
    await model.record(cluster, lambda: cluster.put("app/1", "app/2"))
    assert await deleted(model, cluster) is None
    cluster.delete("app/1")
    assert await deleted(model, cluster) == (4, ["app/1", "app/2"])
    cluster.delete("app/2")
    cluster.delete("first")
    cluster.put("app/lock", lease=1)
    cluster.delete("app/lock")
    await model.record(cluster)
    assert await deleted(model, cluster) == (5, ["app/2"])
    recorded = recorded_deletions(model.repository, await history(model, cluster), APP, with_leased=True)
    assert (list(recorded.times_s), list(recorded.newest.values())) == ([5, 6, 9], [9])
    # A deletion ends the search, even if it has been undone.
    await model.record(cluster, "app/2")
    assert await deleted(model, cluster) == (5, ["app/2"])


async def test_a_deletion_in_a_gap_is_found(autojump_clock, model, cluster):
    await model.record(cluster, lambda: (cluster.put("app/1", "app/2"), cluster.delete("app/1")))
    cluster.delete("app/2")
    cluster.compacted = cluster.put("a")
    await model.record(cluster, "b")
    assert await deleted(model, cluster) == (5, ["app/2"])
    await model.record(cluster, "app/2")
    assert await deleted(model, cluster) == (4, ["app/1", "app/2"])


async def test_what_the_parent_did_after_the_fork_is_ignored(autojump_clock, model, cluster):
    def change():
        cluster.put("app/1")
        cluster.delete("app/1")
        cluster.put("app/dropped")
        cluster.delete("app/dropped")

    await model.record(cluster, change)
    child = cluster.restored(2, 4)
    await model.record(child, "a")
    assert await deleted(model, child) == (3, ["app/1"])


@pytest.mark.parametrize(("revision", "is_refused"), [(3, False), (5, True)])
async def test_a_damaged_segment_may_hide_a_later_deletion(
    autojump_clock, model, cluster, revision, is_refused
):
    await model.record(cluster, "app/1", lambda: cluster.delete("app/1"), "a")
    model.damage(model.segment_of(revision))
    arguments = model.repository, await history(model, cluster), APP
    if is_refused:
        with pytest.raises(Damaged):
            recorded_deletions(*arguments, with_leased=False)
    else:
        assert recorded_deletions(*arguments, with_leased=False).log.newest == 4
