"""Decides which objects of a backup have expired, and deletes them."""

from collections.abc import Iterable

from clientctl.backup.catalog import Timeline, timelines_of
from clientctl.backup.config import DAY_S, Policy
from clientctl.backup.objects import FAILED, SEGMENT, SNAPSHOT, VERIFIED, Entry
from clientctl.backup.repository import Repository
from clientctl.backup.storage import PARTIAL


def expired(timeline: Timeline, policy: Policy, now_ms: int) -> list[Entry]:
    """Return the objects that no kept moment needs, oldest first.

    Everything stays from the last snapshot before `keep_s`, or from the last verified one if that is older.
    A snapshot that has failed a verification replaces no other object.
    """
    # A check's `after` and `begin_ms` are the position of the snapshot that it was replayed from.
    verified = [(it.after, it.begin_ms) for it in timeline.of_kind(VERIFIED)]
    failed = {(it.after, it.begin_ms) for it in timeline.of_kind(FAILED)}
    sound = [it for it in timeline.snapshots if it.position not in failed]
    old = [it.position for it in sound if it.end_ms <= now_ms - policy.keep_s * 1000]
    if not verified or not old:
        return []
    base = min(max(old), max(verified))
    preferred = [*sound, *timeline.snapshots]
    kept = _first_of_each(preferred, DAY_S, policy.keep_daily, now_ms)
    kept |= _first_of_each(preferred, 7 * DAY_S, policy.keep_weekly, now_ms)
    return [it for it in timeline.entries if _needed_until(it) < base and it not in kept]


def _needed_until(entry: Entry) -> tuple[int, int]:
    """A check expires with the changes after its snapshot."""
    return entry.position if entry.kind in (SNAPSHOT, SEGMENT) else (entry.after, entry.begin_ms)


def _first_of_each(snapshots: Iterable[Entry], period_s: int, count: int, now_ms: int) -> set[Entry]:
    """Return the first snapshot of each of the last `count` periods."""
    period_ms = period_s * 1000
    first: dict[int, Entry] = {}
    for snapshot in snapshots:
        first.setdefault(snapshot.end_ms // period_ms, snapshot)
    return {snapshot for period, snapshot in first.items() if period > now_ms // period_ms - count}


def delete_expired(repository: Repository, policy: Policy, now_ms: int) -> None:
    """Delete expired objects, and files that a killed uploader left a day ago. Blocks; raises
    StorageError."""
    entries, names = [], []
    for name, _ in repository.storage.list():
        if entry := Entry.parse(name.removesuffix(PARTIAL)):
            if entry.name == name:
                entries.append(entry)
            elif entry.end_ms < now_ms - DAY_S * 1000:
                names.append(name)
    names += [it.name for timeline in timelines_of(entries) for it in expired(timeline, policy, now_ms)]
    for count, name in enumerate(names):
        repository.progress("Deleting expired objects", count, len(names))
        repository.storage.delete(name)
