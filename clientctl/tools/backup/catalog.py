"""What can be restored from a backup, judged by the names of its objects. This module does no I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from operator import attrgetter

from clientctl.tools.backup.errors import BackupError
from clientctl.tools.backup.objects import FAILED, SEGMENT, SNAPSHOT, VERIFIED, Entry, Mark, TimelineId

by_position = attrgetter("position")


@dataclass(slots=True)
class Span:
    """Consecutive revisions that can all be restored. `first` is a snapshot."""

    first: Entry
    last: Entry
    snapshots: int = 0
    size_bytes: int = 0


class Timeline:
    """The objects of one lineage, ordered by position. Segments overlap if several uploaders wrote them."""

    def __init__(self, identity: TimelineId, entries: Iterable[Entry], marks: Collection[Mark] = ()) -> None:
        self.id = identity
        self.entries = sorted(entries, key=by_position)
        self.snapshots = self.of_kind(SNAPSHOT)
        self.segments = self.of_kind(SEGMENT)
        self.checks = self.of_kind(VERIFIED, FAILED)
        self.marks = marks
        self.origin = max((mark.origin for mark in marks), default=0)
        """See `Mark.origin`. If it is not 0, no other lineage has this timeline's cluster id."""

    @property
    def is_live(self) -> bool:
        return any(mark.is_live for mark in self.marks)

    @property
    def recency(self) -> tuple[int, int]:
        """A sort key that is highest for the timeline that was written last. A timeline without marks, as in
        the oldest backup layout, is ranked by the time of its last object."""
        return max((mark.turn for mark in self.marks), default=0), self.last_ms

    @property
    def first_ms(self) -> int:
        return self.entries[0].end_ms if self.entries else 0

    @property
    def last_ms(self) -> int:
        return self.entries[-1].end_ms if self.entries else 0

    @property
    def reached(self) -> int:
        """The newest revision that was ever stored, whether or not its object is still there."""
        marked = max((mark.revision for mark in self.marks), default=0)
        return max(marked, self.entries[-1].revision if self.entries else 0)

    def of_kind(self, *kinds: str) -> list[Entry]:
        return [entry for entry in self.entries if entry.kind in kinds]

    def without(self, names: Collection[str]) -> Timeline:
        if not names:
            return self
        return Timeline(self.id, (entry for entry in self.entries if entry.name not in names), self.marks)

    def verified_revision(self, snapshot: Entry) -> int:
        """Return the newest revision to which a replay from the snapshot was verified; 0 if none."""
        return max((check.revision for check in self._checks(snapshot, VERIFIED)), default=0)

    def failure(self, snapshot: Entry) -> Entry | None:
        """Return the snapshot's last failed check, or None if there is none or a check of a later revision
        has passed."""
        failed = self._checks(snapshot, FAILED)
        return failed[-1] if failed and failed[-1].revision >= self.verified_revision(snapshot) else None

    def sound_snapshots(self) -> list[Entry]:
        """Return the snapshots without a `failure`. Older objects are deleted only if such a snapshot follows
        them."""
        return [snapshot for snapshot in self.snapshots if not self.failure(snapshot)]

    def last_verified(self) -> Entry | None:
        """Return the newest sound snapshot that has passed a check. That snapshot and the objects after it
        are never deleted."""
        return next(filter(self.verified_revision, reversed(self.sound_snapshots())), None)

    def _checks(self, snapshot: Entry, kind: str) -> list[Entry]:
        return [check for check in self.checks if check.kind == kind and check.anchor == snapshot.position]

    def spans(self) -> list[Span]:
        """Return what can be restored, oldest first."""
        spans: list[Span] = []
        for entry in sorted([*self.snapshots, *self.segments], key=attrgetter("after")):  # snapshots first
            if not spans or entry.after > spans[-1].last.revision:
                if entry.kind == SEGMENT:
                    continue
                # A segment that began before the snapshot may reach beyond it.
                overlapping = [
                    segment for segment in self.segments if segment.after < entry.revision < segment.revision
                ]
                last = overlapping[-1] if overlapping else entry
                spans.append(Span(entry, last, size_bytes=last.size_bytes if overlapping else 0))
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
        bases = [
            base for base in self.snapshots if base.revision <= revision and is_complete_by(base, time_ms)
        ]
        if not bases:
            raise BackupError(f"the backup has no snapshot at or before revision {revision}; see backup list")
        reached_revision = bases[-1].revision
        segments = []
        for segment in sorted(self.segments, key=lambda segment: (segment.after, -segment.revision)):
            if reached_revision < revision and segment.after <= reached_revision < segment.revision:
                segments.append(segment)
                reached_revision = segment.revision
        if reached_revision < revision:
            raise BackupError(
                f"the backup is missing revision {reached_revision + 1}, so it cannot restore {revision}; "
                f"--rev {reached_revision} restores everything before that"
            )
        return bases[-1], segments


def is_complete_by(entry: Entry, time_ms: int | None) -> bool:
    """True if the object was complete at or before `time_ms`. Always true if `time_ms` is None."""
    return time_ms is None or entry.end_ms <= time_ms


def timelines_of(entries: Iterable[Entry], marks: Collection[Mark] = ()) -> list[Timeline]:
    """Return the timelines, ordered by number. A timeline that has marks but no objects is included only if
    it is live or was written last."""
    last_turn = max((mark.turn for mark in marks), default=0)
    grouped = defaultdict[TimelineId, list[Entry]](list)
    grouped.update({mark.timeline: [] for mark in marks if mark.is_live or mark.turn == last_turn})
    for entry in entries:
        grouped[entry.timeline].append(entry)
    return [
        Timeline(identity, grouped[identity], [mark for mark in marks if mark.timeline == identity])
        for identity in sorted(grouped)
    ]
