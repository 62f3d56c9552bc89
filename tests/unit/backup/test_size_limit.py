"""What a backup keeps depends only on its own objects, the retention and one size limit."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.config import BLOCK_BYTES, Policy, parse_max_size
from clientctl.tools.backup.objects import FAILED, SEGMENT, SNAPSHOT, VERIFIED, Entry, Mark, TimelineId
from clientctl.tools.backup.retention import expired
from clientctl.tools.backup.size_limit import Record, Usage, plan_deletions, size_on_disk

PASSED, UNCHECKED, BAD, GONE_BAD, GONE_GOOD = CHECKS = (
    *((VERIFIED,), (), (FAILED,)),
    *((VERIFIED, FAILED), (FAILED, VERIFIED)),
)
"""The results of a snapshot's verifications, in their order."""
TINY = Policy(max_size_bytes=1)


def period(identity, at, checks=PASSED, blocks=(1, 1), overlap=0):
    """Return a snapshot of revision 10 * `at`, its checks, and the changes until the next one. With
    `overlap`, the segments are cut that many revisions after the snapshots."""
    revision, (snapshot_bytes, segment_bytes) = 10 * at, (BLOCK_BYTES * count for count in blocks)
    cuts = [(revision + overlap, revision + 5), (revision + 5, revision + 10 + overlap)]
    return [
        Entry(identity, SNAPSHOT, at, at, revision, revision, size_bytes=snapshot_bytes),
        *(Entry(identity, SEGMENT, at, at, *cut, size_bytes=segment_bytes) for cut in cuts),
        *(
            Entry(identity, kind, at, at, revision, revision + n, size_bytes=1)
            for n, kind in enumerate(checks)
        ),
    ]


def timeline(number, *checks, begin=None, origin=1, is_live=False):
    """Has a period for each of `checks`, by default after those of the timelines with lower numbers."""
    identity = TimelineId(number, number)
    periods = [period(identity, at, it) for at, it in enumerate(checks, begin or 10 * number)]
    entries = [entry for entries in periods for entry in entries]
    return Timeline(identity, entries, [Mark(identity, origin, number, 0, "", is_live)])


def planned(timelines, policy=TINY, usage=None, record=None, now_ms=0):
    return plan_deletions(usage, record or Record(), timelines, timelines[-1].id, policy, now_ms)


def deleted_snapshots(plan):
    return [entry.end_ms for entry in plan.deletions if entry.kind == SNAPSHOT]


@pytest.mark.parametrize(
    ("timelines", "deleted"),
    [
        ([timeline(1, PASSED, PASSED, BAD, UNCHECKED)], [10]),
        ([timeline(1, PASSED, GONE_BAD)], []),
        ([timeline(1, PASSED, GONE_GOOD)], [10]),
        ([timeline(1, UNCHECKED, UNCHECKED)], []),
        ([timeline(1, UNCHECKED), timeline(2, PASSED, PASSED)], [20]),
        ([timeline(1, UNCHECKED, PASSED), timeline(2, UNCHECKED)], [10]),
        ([timeline(1, PASSED, PASSED), timeline(2, UNCHECKED, PASSED)], [10, 20]),
    ],
)
def test_each_timeline_keeps_its_last_verified_snapshot(timelines, deleted):
    plan = planned(timelines)
    assert (deleted_snapshots(plan), plan.has_outgrown_limit) == (deleted, True)


@pytest.mark.parametrize(
    ("other", "origin"),
    [({"is_live": True}, 1), ({"origin": 7}, 8), ({"origin": 0}, 0), ({"begin": 20}, 1)],
    ids=["live", "unrelated", "of unknown origin", "stopped, but written beside ours"],
)
def test_another_clusters_timeline_is_neither_counted_nor_deleted(other, origin):
    timelines = [timeline(1, PASSED, PASSED, **other), timeline(2, PASSED, PASSED, origin=origin)]
    assert deleted_snapshots(planned(timelines)) == [20]
    fitting = planned(timelines, Policy(max_size_bytes=size_on_disk(timelines[1].entries)))
    assert (fitting.deletions, fitting.has_outgrown_limit) == ([], False)


def test_expired_objects_go_before_an_older_weekly_snapshot():
    own = timeline(1, *[PASSED] * 4)
    plan = planned([own], Policy(keep_s=0.001, max_size_bytes=size_on_disk(own.entries) - 1), now_ms=13)
    assert (deleted_snapshots(plan), plan.record.deleted_until_ms) == ([11], 0)
    assert plan.size_bytes == size_on_disk(set(own.entries) - set(plan.deletions))


def test_a_bucket_has_no_default_limit():
    plan = planned([timeline(1, PASSED, PASSED)], Policy())
    assert (plan.limit_bytes, plan.deletions, plan.has_outgrown_limit) == (None, [], False)


@pytest.mark.parametrize(
    ("free", "per_inode", "size", "limit"),
    [(92, 0, 8, 50), (4, 0, 8, 9), (0, 0, 8, 8), (992, 4, 32, 500), (992, 10**6, 128, 500)],
)
def test_the_first_default_limit_in_blocks(free, per_inode, size, limit):
    usage = Usage(1 << 30, free * BLOCK_BYTES, per_inode * BLOCK_BYTES)
    plan = planned([timeline(1, PASSED, PASSED)], Policy(), usage)
    assert (plan.size_bytes, plan.limit_bytes) == (size * BLOCK_BYTES, limit * BLOCK_BYTES)


def test_a_start_without_the_flag_deletes_nothing():
    timelines, full = [timeline(1, PASSED, PASSED)], Usage(1 << 30, 0, 0)
    record = planned(timelines, Policy(max_size_bytes=1 << 30), full, Record(1, BLOCK_BYTES)).record
    assert not planned(timelines, Policy(), full, record).deletions


@pytest.mark.parametrize("text", ["20", "0", "0GB", "-1GB", "", "half", "50%"])
def test_a_limit_needs_a_unit(text):
    with pytest.raises(ValueError, match="such as 500MB"):
        parse_max_size(text)


def blocks(most):
    return st.integers(0, most).map(BLOCK_BYTES.__mul__)


PERIODS = st.tuples(st.sampled_from([PASSED, *CHECKS]), st.tuples(st.integers(1, 40), st.integers(1, 40)))
DISKS = st.builds(Usage, blocks(10_000), st.just(0) | blocks(600), blocks(8))
"""Other programs take and free space as they like, and the volume's size and inodes vary as on ZFS."""


@given(
    existing=st.lists(PERIODS, max_size=6),
    load=st.lists(st.tuples(PERIODS, DISKS), min_size=4, max_size=16),
    chosen=st.none() | st.integers(1, 400 * BLOCK_BYTES),
    overlap=st.integers(0, 1),
    wanted=st.integers(1, 200 * BLOCK_BYTES),
)
def test_only_the_limit_deletes_and_the_rest_can_be_restored(existing, load, chosen, overlap, wanted):
    identity, policy, record = TimelineId(1, 1), Policy(max_size_bytes=chosen), Record()
    periods = dict(enumerate([*existing, *(it for it, _ in load)], 1))
    entries = {Entry(identity, SEGMENT, 1, 1, 10, 11)} if overlap else set()
    entries.update(*(period(identity, at, *it, overlap) for at, it in enumerate(existing, 1)))
    for at, (written, usage) in enumerate(load, len(existing) + 1):
        before = Timeline(identity, [*entries, *period(identity, at, *written, overlap)])
        plan = planned([before], policy, usage, record)
        entries = set(before.entries) - set(plan.deletions)
        left = Timeline(identity, entries)
        assert plan.record.default_limit_bytes >= (record.default_limit_bytes or 0)
        assert plan.limit_bytes == (chosen or plan.record.default_limit_bytes)
        assert chosen or record != Record() or not plan.deletions, "an upgrade deletes nothing"
        record = plan.record

        results = {snapshot: periods[snapshot.end_ms][0] for snapshot in before.snapshots}
        starts = [it for it in results if results[it] not in (BAD, GONE_BAD) or it == before.snapshots[0]]
        last = [starts[0], *(it for it in results if results[it] in (PASSED, GONE_GOOD))][-1]
        for first in starts:
            needed = {
                it for it in before.entries if it.after >= first.revision or it.revision > first.revision
            }
            if first == last or size_on_disk(needed, record.file_bytes_min) <= plan.limit_bytes:
                break
        assert entries == needed
        for revision in range(first.revision, before.reached + 1, 3):
            assert left.chain(revision) == before.chain(revision)

        assert not planned([left], policy, Usage(1, 0, 1 << 30), record).deletions, "nor does a full disk"
        lower = plan.limit_that_frees(wanted)
        freed = planned([left], replace(policy, max_size_bytes=lower or 1), None, record).deletions
        assert (size_on_disk(freed) >= wanted) == (lower is not None)


def test_a_new_timeline_is_not_its_own_predecessor():
    own = timeline(1, PASSED)
    assert planned([own]).size_bytes == size_on_disk(own.entries)


def test_a_backup_that_just_fits_has_not_outgrown_its_limit():
    own = timeline(1, PASSED)
    plans = [planned([own], Policy(max_size_bytes=size_on_disk(own.entries) - less)) for less in (0, 1)]
    assert [plan.has_outgrown_limit for plan in plans] == [False, True]


@pytest.mark.parametrize("spare_bytes", [0, 1])
def test_within_the_limit_even_expired_objects_are_left_to_the_retention(spare_bytes):
    own = timeline(1, *[PASSED] * 4)
    policy = Policy(keep_s=0.001, max_size_bytes=size_on_disk(own.entries) + spare_bytes)
    assert expired(own, policy, 13)
    assert not planned([own], policy, now_ms=13).deletions


def test_the_record_has_the_time_of_the_newest_deleted_object():
    own = timeline(1, PASSED, PASSED, begin=10)
    late = Entry(own.id, SEGMENT, 10, 17, 105, 106)
    assert planned([Timeline(own.id, [*own.entries, late])]).record.deleted_until_ms == late.end_ms


def test_a_chosen_limit_does_not_become_the_default():
    own, full = timeline(1, PASSED), Usage(1 << 30, 0, 0)
    record = planned([own], Policy(max_size_bytes=1 << 30), full).record
    assert record.default_limit_bytes == size_on_disk(own.entries)


def test_a_predecessor_may_end_at_the_instant_at_which_ours_begins():
    timelines = [timeline(1, PASSED, PASSED), timeline(2, PASSED, begin=11)]
    assert deleted_snapshots(planned(timelines)) == [10]
