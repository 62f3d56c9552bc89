"""Decides which objects of a timeline have expired, and deletes them.

An object expires only if it is old enough by two measures: the clock, and the *recorded time*, which is the
total time that later objects cover. A jump of the clock leaves a gap between objects, as an outage does, and
gaps do not count as recorded time.
"""

from bisect import bisect_left
from collections.abc import Iterable
from itertools import pairwise

from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.config import DAY_S, HEARTBEAT_S, Policy
from clientctl.tools.backup.objects import Entry, TimelineId
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.storage.directory import PARTIAL


def expired(timeline: Timeline, policy: Policy, now_ms: int, idle_s: float = 0.0) -> list[Entry]:
    """Return the objects that no retained restore point needs, oldest first. `idle_s` is how long the
    uploader has been running without storing anything, by the monotonic clock.

    All objects are kept from the newest snapshot that is older than `keep_s`, or from the last verified
    snapshot if that is older still.
    """

    def age_s(snapshot: Entry) -> float:
        return _recorded_s(timeline, snapshot, policy) + idle_s

    sound = timeline.sound_snapshots()
    verified = timeline.last_verified()
    # Find the snapshots that are old enough by the clock, and then also by the recorded time.
    old_snapshots = [snapshot for snapshot in sound if snapshot.end_ms <= now_ms - policy.keep_s * 1000]
    old_snapshots = old_snapshots[
        : bisect_left(old_snapshots, True, key=lambda entry: age_s(entry) < policy.keep_s)
    ]
    if not verified or not old_snapshots:
        return []
    oldest_kept = min(old_snapshots[-1].position, verified.position)
    # Do not trust a clock that is further ahead than the recorded time.
    present_ms = min(now_ms, old_snapshots[-1].end_ms + round(age_s(old_snapshots[-1]) * 1000))
    # For the daily and weekly snapshots, prefer those that have not failed a verification.
    candidates = [*sound, *timeline.snapshots]
    kept = _first_of_each(candidates, DAY_S, policy.keep_daily, present_ms)
    kept |= _first_of_each(candidates, 7 * DAY_S, policy.keep_weekly, present_ms)
    return [entry for entry in timeline.entries if entry.anchor < oldest_kept and entry not in kept]


def _recorded_s(timeline: Timeline, since: Entry, policy: Policy) -> float:
    """Return for how long uploaders have been writing the timeline after this object."""
    gap_max_ms = 2 * max(HEARTBEAT_S, policy.interval_s) * 1000
    times_ms = sorted(
        [since.end_ms, *(entry.end_ms for entry in timeline.entries if entry.position > since.position)]
    )
    return sum(later - at for at, later in pairwise(times_ms) if later - at <= gap_max_ms) / 1000


def _first_of_each(snapshots: Iterable[Entry], period_s: int, count: int, now_ms: int) -> set[Entry]:
    """Return the first snapshot of each of the last `count` periods."""
    period_ms = period_s * 1000
    first: dict[int, Entry] = {}
    for snapshot in snapshots:
        first.setdefault(snapshot.end_ms // period_ms, snapshot)
    return {snapshot for period, snapshot in first.items() if count and period > now_ms // period_ms - count}


def delete_expired(
    repository: Repository, identity: TimelineId, policy: Policy, now_ms: int, idle_s: float
) -> Timeline:
    """Delete a timeline's expired objects, and files that a killed uploader left in it a day ago. Returns
    what is left. Blocks; raises StorageError."""
    entries, partial = list[Entry](), list[Entry]()
    for name, _ in repository.storage.list(identity.folder):
        if entry := Entry.parse(name.removesuffix(PARTIAL)):
            (entries if entry.name == name else partial).append(entry)
    timeline = Timeline(identity, entries)
    names = [
        entry.name + PARTIAL for entry in partial if _recorded_s(timeline, entry, policy) + idle_s > DAY_S
    ]
    names += [entry.name for entry in expired(timeline, policy, now_ms, idle_s)]
    repository.delete(names)
    return timeline.without(set(names))
