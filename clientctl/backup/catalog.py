"""What can be restored from a backup, judged by the names of its objects. This module does no I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter

from clientctl.backup.errors import BackupError
from clientctl.backup.objects import SEGMENT, SNAPSHOT, Entry, TimelineId
from clientctl.backup.times import format_time

by_position = attrgetter("position")


@dataclass(slots=True)
class Span:
    """Consecutive revisions that can all be restored. `first` is a snapshot."""

    first: Entry
    last: Entry
    snapshots: int = 0
    size_bytes: int = 0


class Timeline:
    """The objects of one history, ordered by position. Segments overlap if several uploaders wrote them."""

    def __init__(self, identity: TimelineId, entries: Iterable[Entry]) -> None:
        self.id = identity
        self.entries = sorted(entries, key=by_position)
        self.snapshots = self.of_kind(SNAPSHOT)
        self.segments = self.of_kind(SEGMENT)

    def of_kind(self, *kinds: str) -> list[Entry]:
        return [entry for entry in self.entries if entry.kind in kinds]

    def without(self, names: Collection[str]) -> "Timeline":
        return Timeline(self.id, (it for it in self.entries if it.name not in names)) if names else self

    def spans(self) -> list[Span]:
        """Return what can be restored, oldest first."""
        spans: list[Span] = []
        for entry in sorted(self.of_kind(SNAPSHOT, SEGMENT), key=lambda it: (it.after, it.kind != SNAPSHOT)):
            if not spans or entry.after > spans[-1].last.revision:
                if entry.kind == SEGMENT:
                    continue
                # A segment that began before the snapshot may reach beyond it.
                across = [it for it in self.segments if it.after < entry.revision < it.revision]
                if across:
                    spans.append(Span(entry, max(across, key=by_position), 0, across[-1].size_bytes))
                else:
                    spans.append(Span(entry, entry))
            span = spans[-1]
            span.last = max(span.last, entry, key=by_position)
            span.snapshots += entry.kind == SNAPSHOT
            span.size_bytes += entry.size_bytes
        return spans

    def has(self, revision: int) -> bool:
        return self.covers(revision, revision)

    def covers(self, after: int, revision: int) -> bool:
        return any(span.first.revision <= after and revision <= span.last.revision for span in self.spans())

    def chain(self, revision: int, time_ms: int | None = None) -> tuple[Entry, list[Entry]]:
        """Return the newest snapshot, not later than `time_ms`, and the segments that lead from it to
        `revision`. Raises BackupError."""
        bases = [it for it in self.snapshots if it.revision <= revision and is_by(it, time_ms)]
        if not bases:
            raise BackupError(f"the backup has no snapshot at or before revision {revision}; see backup list")
        reached, segments = bases[-1].revision, []
        for segment in sorted(self.segments, key=lambda it: (it.after, -it.revision)):
            if reached < revision and segment.after <= reached < segment.revision:
                segments.append(segment)
                reached = segment.revision
        if reached < revision:
            raise BackupError(
                f"the backup lacks revision {reached + 1}, so it cannot restore {revision}; "
                f"--rev {reached} restores everything before that"
            )
        return bases[-1], segments


def is_by(entry: Entry, time_ms: int | None) -> bool:
    """True if the object was complete at this time. None is the end of time."""
    return time_ms is None or entry.end_ms <= time_ms


def timelines_of(entries: Iterable[Entry]) -> list[Timeline]:
    grouped = defaultdict[TimelineId, list[Entry]](list)
    for entry in entries:
        grouped[entry.timeline].append(entry)
    return [Timeline(identity, grouped[identity]) for identity in sorted(grouped)]


def choose_timeline(
    timelines: Sequence[Timeline], number: int | None, revision: int | None, time_ms: int | None
) -> Timeline:
    """Return the timeline with this number, or else the one that has the revision, or the one that was the
    newest at this time. Raises BackupError."""
    if not timelines:
        raise BackupError("there is no backup at this URL; check it, or start `clientctl backup run`")
    if number is not None:
        timelines = [it for it in timelines if it.id.number == number]
        if not timelines:
            raise BackupError(f"there is no timeline {number}; see backup list")
    if revision is not None:
        timelines = [it for it in timelines if it.has(revision)] or timelines[-1:]
        if len(timelines) > 1:
            numbers = " and ".join(str(it.id.number) for it in timelines)
            raise BackupError(f"revision {revision} is in timelines {numbers}: choose one with --timeline")
    if time_ms is not None:
        timelines = [it for it in timelines if any(is_by(snapshot, time_ms) for snapshot in it.snapshots)]
        if not timelines:
            raise BackupError(f"the backup begins after {format_time(time_ms)}; see backup list")
    return timelines[-1]
