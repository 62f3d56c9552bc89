"""Retention keeps every recent moment, some older snapshots, and the last verified one."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.config import DAY_S, Policy
from clientctl.tools.backup.objects import FAILED, SEGMENT, SNAPSHOT, VERIFIED, Entry, TimelineId
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.retention import delete_expired, expired
from clientctl.tools.backup.size_limit import oldest_restore_points

ID = TimelineId(1, 1)
HOUR_MS = 3600_000
DAYS = 100
NOW_MS = DAYS * DAY_S * 1000 - 1
HOURLY = Policy(interval_s=3600)


def history(verified_hours=24 * DAYS):
    """Ten revisions an hour; each segment reaches across the full hour, at which snapshots are taken."""
    entries = []
    for hour in range(24 * DAYS):
        at, revision = hour * HOUR_MS, 10 + 10 * hour
        entries.append(Entry(ID, SEGMENT, at, at + 5, revision - 5, revision + 5))
        if hour % 6 == 0:
            entries.append(Entry(ID, SNAPSHOT, at, at, revision, revision))
            if hour < verified_hours:
                entries.append(Entry(ID, VERIFIED, at, at + 9, revision, revision + 1))
    return Timeline(ID, entries)


def left_of(timeline, policy=HOURLY, now_ms=NOW_MS, idle_s=3599):
    return Timeline(ID, set(timeline.entries) - set(expired(timeline, policy, now_ms, idle_s)))


def test_the_default_keeps_three_days_and_then_daily_and_weekly_snapshots():
    left = left_of(history())
    *thinned, recent = left.spans()
    assert (recent.first.end_ms // HOUR_MS, recent.last) == (24 * 97 - 6, history().segments[-1])
    assert [span.first.end_ms / HOUR_MS / 24 for span in thinned] == [49, 56, 63, 70, 77, 84, *range(86, 97)]
    assert all(span.first == span.last for span in thinned)
    assert expired(left, HOURLY, NOW_MS) == []


def test_everything_since_the_last_verified_snapshot_stays():
    (span,) = left_of(history(verified_hours=13), replace(HOURLY, keep_daily=0, keep_weekly=0)).spans()
    assert (span.first.end_ms, span.last) == (12 * HOUR_MS, history().segments[-1])
    assert expired(history(verified_hours=0), HOURLY, NOW_MS) == []


def test_the_end_stays_however_long_nothing_can_be_stored():
    (span,) = left_of(history(), now_ms=10 * NOW_MS, idle_s=9 * NOW_MS / 1000).spans()
    assert (span.first, span.last) == (history().snapshots[-1], history().segments[-1])


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("days", [-400, -2, 2, 90])
def test_a_wrong_clock_deletes_nothing_that_the_right_one_keeps(days):
    """The uploader also stores and verifies a snapshot under that clock."""
    wrong_ms, revision = NOW_MS + days * DAY_S * 1000, history().segments[-1].revision
    dated = [Entry(ID, kind, wrong_ms, wrong_ms, revision + 1, revision + 1) for kind in (SNAPSHOT, VERIFIED)]
    for now_ms in (wrong_ms, NOW_MS):
        left = left_of(Timeline(ID, [*history().entries, *dated]), now_ms=now_ms)
        assert set(left.entries) >= {*left_of(history()).entries, *dated}


def test_a_snapshot_that_failed_its_verification_replaces_nothing():
    daily, base = (history().snapshots[hour // 6] for hour in (24 * 90, 24 * 97 - 6))
    failed = [replace(it, kind=FAILED, revision=it.revision + 2) for it in (daily, base)]
    left = left_of(Timeline(ID, [*history().entries, *failed]))
    assert left.without({base.name}).has(base.revision + 1)
    assert [it.end_ms // HOUR_MS for it in left.snapshots if it.end_ms // HOUR_MS // 24 == 90] == [
        24 * 90 + 6
    ]
    assert expired(left, HOURLY, NOW_MS) == []


@pytest.mark.parametrize(
    ("now_s", "idle_s", "deleted"), [(99, 99, [0, 1]), (5, 99, []), (99, 5, []), (99, 2 * DAY_S, [4, 0, 1])]
)
def test_objects_are_deleted_when_both_clocks_agree_and_partial_files_after_a_day(now_s, idle_s, deleted):
    names = [
        Entry(ID, kind, at, at, at, at, 0, "0" * 32).name
        for at in (3000, 3001)
        for kind in (SNAPSHOT, VERIFIED)
    ]
    names.append(f"{names[2]}.part")
    repository = Repository(Mock())
    repository.storage.list.return_value = [(name, 1) for name in names]
    delete_expired(repository, ID, Policy(keep_s=10, keep_daily=0, keep_weekly=0), 1000 * now_s, idle_s)
    assert [names.index(call.args[0]) for call in repository.storage.delete.call_args_list] == deleted


@pytest.mark.parametrize(
    ("checks", "replaces"),
    [
        ([VERIFIED], True),
        ([FAILED, VERIFIED], True),
        ([VERIFIED, FAILED], False),
        ([FAILED], False),
        ([], False),
    ],
)
@pytest.mark.parametrize("has_successor", [False, True])
def test_the_retention_and_the_size_limit_trust_the_same_snapshots(checks, replaces, has_successor):
    """The first snapshot has passed its check, the second has these, and a third has none yet."""
    first, second, third = (Entry(ID, SNAPSHOT, at, at, at, at) for at in (10, 20, 30))
    results = [replace(second, kind=kind, revision=20 + n) for n, kind in enumerate(checks)]
    snapshots = [first, second, third] if has_successor else [first, second]
    timeline = Timeline(ID, [*snapshots, replace(first, kind=VERIFIED), *results])
    by_age = expired(timeline, Policy(keep_s=1, keep_daily=0, keep_weekly=0), NOW_MS, idle_s=DAY_S)
    by_size = [entry for group in oldest_restore_points([timeline]) for entry in group]
    assert by_age == by_size == (timeline.entries[:2] if replaces else [])
