"""Chooses the timeline to restore from. This module does no I/O.

A *timeline* is the part of a backup that holds one unbroken history of a cluster. The docstring of this
package defines the other terms.
"""

from collections.abc import Sequence
from operator import attrgetter

from clientctl.tools.backup.catalog import Timeline, is_complete_by
from clientctl.tools.backup.config import LIVE_S
from clientctl.tools.backup.errors import BackupError
from clientctl.tools.backup.times import format_time


class Ambiguous(BackupError):
    """Several timelines fit, so the user must choose."""

    def __init__(self, timelines: Sequence[Timeline], problem: str) -> None:
        self.timelines = sorted(timelines, key=attrgetter("id"))
        listed = " and ".join(map(_described, self.timelines))
        super().__init__(f"{problem} timelines {listed}: choose one with --timeline")


def choose_timeline(
    timelines: Sequence[Timeline], number: int | None, revision: int | None, time_ms: int | None
) -> Timeline:
    """Return the timeline with this number. Without a number, return the timeline that contains `revision`,
    or else the one that was being written at `time_ms`, or else the one that was written last. Raises
    Ambiguous, or another BackupError."""
    require_backup(timelines)
    if number is not None:
        timelines = [_numbered(timelines, number)]
    if revision is not None and (
        containing := [timeline for timeline in timelines if timeline.has(revision)]
    ):
        if len(containing) > 1:
            raise Ambiguous(containing, f"revision {revision} is in")
        return containing[0]
    return _written_last(timelines) if time_ms is None else _written_at(timelines, time_ms)


def require_backup(timelines: Sequence[Timeline]) -> None:
    if not any(timeline.entries for timeline in timelines):
        raise BackupError("there is no backup at this URL; check it, or start `clientctl backup run`")


def concurrent_older_timelines(timelines: Sequence[Timeline], chosen: Timeline) -> list[Timeline]:
    """Return the older timelines that were still being written after the chosen one began. If there are any,
    the chosen timeline may belong to a copy of their cluster, and not to its successor."""
    return [
        timeline for timeline in timelines if timeline.id < chosen.id and timeline.last_ms > chosen.first_ms
    ]


def _numbered(timelines: Sequence[Timeline], number: int) -> Timeline:
    matching = [timeline for timeline in timelines if timeline.id.number == number and timeline.entries]
    if not matching:
        raise BackupError(f"there is no timeline {number}; see backup list")
    if len(matching) > 1:
        folders = " and ".join(timeline.id.folder for timeline in matching)
        raise BackupError(
            f"the folders {folders} have the same number: copy the one that you want to a separate URL"
        )
    return matching[0]


def _written_last(timelines: Sequence[Timeline]) -> Timeline:
    last = max(timelines, key=attrgetter("recency"))

    def is_live(timeline: Timeline) -> bool:
        if timeline.marks:
            return timeline.is_live
        # Without marks, only the times can tell whether this timeline and the last one were written
        # concurrently.
        return timeline.last_ms > max(last.first_ms, last.last_ms - LIVE_S * 1000)

    if rivals := [timeline for timeline in timelines if timeline is not last and is_live(timeline)]:
        raise Ambiguous([last, *rivals], "clusters are being backed up to")
    return last


def _written_at(timelines: Sequence[Timeline], time_ms: int) -> Timeline:
    begun = [
        timeline
        for timeline in timelines
        if any(is_complete_by(snapshot, time_ms) for snapshot in timeline.snapshots)
    ]
    if not begun:
        raise BackupError(
            f"the backup does not reach back to {format_time(time_ms)}; "
            "`backup list` shows which times can be restored"
        )
    if all(timeline.last_ms < time_ms for timeline in begun):
        return _written_last(begun)
    current = [timeline for timeline in begun if timeline.last_ms >= time_ms or timeline.is_live]
    if len(current) > 1:
        raise Ambiguous(current, f"{format_time(time_ms)} is in")
    return current[0]


def _described(timeline: Timeline) -> str:
    end = f"to {format_time(timeline.last_ms)}" if timeline.entries else "its folder is gone"
    return f"{timeline.id.number} (cluster {timeline.id.cluster_id:x}, revision {timeline.reached}, {end})"
