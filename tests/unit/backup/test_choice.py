"""Which timeline a restore takes. Times are in minutes."""

from dataclasses import replace

import pytest

from clientctl.tools.backup.catalog import timelines_of
from clientctl.tools.backup.choice import Ambiguous, choose_timeline, concurrent_older_timelines
from clientctl.tools.backup.errors import BackupError
from clientctl.tools.backup.moments import Moment, find_moment
from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, Entry, Mark, TimelineId

MINUTE_MS = 60_000


def backup(*timelines):
    """Each is its first and last minute and, unless an earlier release wrote it, its turn and liveness."""
    entries, marks = [], []
    for number, (first, last, *mark) in enumerate(timelines, 1):
        identity, first_ms, last_ms = TimelineId(number, number), first * MINUTE_MS, last * MINUTE_MS
        entries += [
            Entry(identity, SNAPSHOT, first_ms, first_ms, 1, 1),
            Entry(identity, SEGMENT, last_ms, last_ms, 1, 2),
        ]
        marks += [Mark(identity, number, mark[0], 2, "0", mark[1])] if mark else []
    return timelines_of(entries, marks)


CASES = {
    "restored": ([(0, 10, 1, False), (11, 12, 2, True)], None, 2),
    "restore undone": ([(0, 13, 3, True), (11, 12, 2, False)], None, 1),
    "the abandoned one had a clock that was ahead": ([(0, 13, 3, False), (11, 9999, 2, False)], None, 1),
    "a copy beside it": ([(0, 10, 1, True), (11, 12, 2, True)], None, None),
    "a copy has just stopped": ([(0, 10, 1, True), (11, 12, 2, False)], None, None),
    "a copy beside an uploader of an earlier release": ([(0, 20), (11, 21, 1, True)], None, None),
    "earlier release, restored": ([(0, 10), (11, 12)], None, 2),
    "earlier release, restore undone": ([(0, 60), (11, 12)], None, 1),
    "earlier release, a copy beside it": ([(0, 60), (11, 61)], None, None),
    "a time before a restore": ([(0, 10, 1, False), (12, 20, 2, True)], 5, 1),
    "a time in the outage": ([(0, 10, 1, False), (12, 20, 2, True)], 11, 1),
    "a time after an undone restore": ([(0, 30, 3, True), (12, 20, 2, False)], 25, 1),
    "a time with a copy": ([(0, 30, 3, False), (12, 40, 4, False)], 25, None),
    "a time that only the earlier one has": ([(0, 30, 1, False), (12, 20, 2, False)], 25, 1),
    "a time after both": ([(0, 30, 3, False), (12, 20, 2, False)], 50, 1),
}


@pytest.mark.parametrize("case", CASES)
def test_the_timeline_is_chosen_or_asked_for(case):
    timelines, minute, number = CASES[case]
    arguments = backup(*timelines), None, None, minute and minute * MINUTE_MS
    if number:
        assert choose_timeline(*arguments).id.number == number
    else:
        with pytest.raises(Ambiguous, match=r"timelines 1 \(cluster 1, .* and 2 \(.*--timeline"):
            choose_timeline(*arguments)
    assert choose_timeline(arguments[0], 1, None, None).id.number == 1


def test_a_copy_that_outlives_its_original_is_told_from_a_successor():
    original, copy = timelines = backup((0, 30, 1, False), (12, 40, 2, True))
    assert (concurrent_older_timelines(timelines, copy), concurrent_older_timelines(timelines, original)) == (
        [original],
        [],
    )
    timelines = backup((0, 10, 1, False), (12, 40, 2, True))
    assert concurrent_older_timelines(timelines, timelines[1]) == []


@pytest.mark.parametrize("is_live", [False, True])
def test_an_older_timeline_does_not_stand_in_for_the_last_one_if_that_has_vanished(is_live):
    older, last = backup((0, 10, 1, False), (11, 12, 2, is_live))
    chosen = choose_timeline(timelines_of(older.entries, [*older.marks, *last.marks]), None, None, None)
    with pytest.raises(BackupError, match="timeline 2 has lost its snapshots"):
        find_moment(None, chosen, None, None)


def test_a_timeline_that_has_lost_its_end_restores_only_earlier_times():
    (whole,) = backup((0, 10, 1, False))
    (timeline,) = timelines_of(whole.entries, [replace(mark, revision=3) for mark in whole.marks])
    assert find_moment(None, timeline, None, 5 * MINUTE_MS) == Moment(1, 5 * MINUTE_MS)
    for time_ms in (None, 11 * MINUTE_MS):
        with pytest.raises(BackupError, match="had reached revision 3"):
            find_moment(None, timeline, None, time_ms)
