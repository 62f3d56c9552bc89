"""Finds the point of a timeline that a revision or a time refers to. Functions that take a repository are
blocking.

A *timeline* holds one history of a cluster, as snapshots and *segments* of changes. A *span* is a stretch of
it that can be restored without a gap.
"""

from contextlib import suppress
from dataclasses import dataclass

from clientctl.tools.backup.catalog import Timeline, is_complete_by
from clientctl.tools.backup.config import CLOCK_SKEW_S
from clientctl.tools.backup.errors import BackupError, Damaged
from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, Entry, Segment
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.times import now_ms


@dataclass(frozen=True, slots=True)
class Moment:
    """A point in a timeline. Leases and users can change without a new revision, so `time_ms` selects among
    the states of one revision. None selects the last state."""

    revision: int
    time_ms: int | None = None


def find_moment(
    repository: Repository, timeline: Timeline, revision: int | None, time_ms: int | None
) -> Moment:
    """Return the moment with this revision, or else at this time, or else the newest. Raises BackupError."""
    is_newest = revision is None and (time_ms is None or time_ms > timeline.last_ms)
    if is_newest and (error := lost_end(timeline)):
        raise error
    moment = _moment_at(repository, timeline, time_ms) if revision is None else Moment(revision)
    # The end of the last span that begins at or before the moment.
    reached = max(
        (span.last.revision for span in timeline.spans() if span.first.revision <= moment.revision), default=0
    )
    missing = _lost_after(repository, timeline, reached) if 0 < reached <= moment.revision else None
    if missing and (reached < moment.revision or (time_ms is not None and missing.begin_ms <= time_ms)):
        raise BackupError(f"{missing.name} is missing; --rev {reached} restores everything before it")
    return moment


def lost_end(timeline: Timeline) -> BackupError | None:
    """Return the error to report if the timeline's newest objects are gone."""
    if not (spans := timeline.spans()):
        return BackupError(
            f"timeline {timeline.id.number} has lost its snapshots; see backup list for others"
        )
    if timeline.reached <= timeline.of_kind(SNAPSHOT, SEGMENT)[-1].revision:
        return None
    return BackupError(
        f"timeline {timeline.id.number} had reached revision {timeline.reached}, but its newest objects are "
        f"missing; --rev {spans[-1].last.revision} restores everything before them"
    )


def backdated(timeline: Timeline, time_ms: int) -> list[Entry]:
    """Return the objects that are dated before `time_ms`, although their revisions follow changes that are
    dated well after `time_ms`. The uploader's clock has gone back in between, and there is no way to tell
    which of the dates is right."""
    dated_earlier = [entry for entry in timeline.of_kind(SNAPSHOT, SEGMENT) if entry.begin_ms <= time_ms]
    present_ms = now_ms()
    skew_ms = CLOCK_SKEW_S * 1000
    reached = 0
    position = 0
    for later in timeline.segments:
        # Skip a segment that is dated in the future, because its own date is certainly wrong.
        if later.after < later.revision and time_ms < later.begin_ms <= present_ms:
            while position < len(dated_earlier) and dated_earlier[position].revision < later.revision:
                reached = dated_earlier[position].revision
                position += 1
            following = [
                entry for entry in dated_earlier[position : position + 1] if entry.after >= later.revision
            ]
            # A second uploader may have stored the same changes late. So `later` counts only if the objects
            # with earlier dates have a gap here.
            if any(reached < entry.after and entry.end_ms + skew_ms < later.begin_ms for entry in following):
                return dated_earlier[position:]
    return []


def _lost_after(repository: Repository, timeline: Timeline, revision: int) -> Entry | None:
    """`revision` is the end of a span. If the next segment cannot be restored because its predecessor is
    missing from the storage, return that predecessor."""
    following = next((segment for segment in timeline.segments if segment.after > revision), None)
    if following and not timeline.has(following.revision):
        with suppress(Damaged):
            missing = Entry.parse(repository.get_record(following, Segment).previous)
            if missing and all(entry.name != missing.name for entry in timeline.entries):
                return missing
    return None


def _moment_at(repository: Repository, timeline: Timeline, time_ms: int | None) -> Moment:
    if time_ms is not None:
        timeline = timeline.without({entry.name for entry in backdated(timeline, time_ms)})
    entries = timeline.of_kind(SNAPSHOT, SEGMENT)
    revision = max((entry.revision for entry in entries if is_complete_by(entry, time_ms)), default=0)
    if time_ms is None:
        return Moment(revision)
    spanning = [
        segment
        for segment in timeline.segments
        if segment.begin_ms <= time_ms < segment.end_ms and segment.revision > revision
    ]
    failures = []
    for entry in spanning:
        try:
            batches = repository.get_record(entry, Segment).batches
            revision = max([revision, *(batch.revision for batch in batches if batch.seen_ms <= time_ms)])
        except Damaged as damaged:
            failures.append(damaged)
    if spanning and len(failures) == len(spanning):
        raise BackupError(f"{failures[0]}; --rev {revision} restores everything before it")
    return Moment(revision, time_ms)
