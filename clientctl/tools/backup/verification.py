"""Checks a backup: the checksums of its objects, their continuity, and the cluster's HashKV.

All functions block.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import BackupError, Damaged, Mismatch, StorageError
from clientctl.tools.backup.moments import Moment, lost_end
from clientctl.tools.backup.objects import FAILED, SEGMENT, SNAPSHOT, VERIFIED, Check, Entry, Segment
from clientctl.tools.backup.replay import restore
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.scratch import scratch_directory
from clientctl.tools.backup.snapshot_file import SnapshotFile


def compare(repository: Repository, timeline: Timeline, revision: int, check: Check) -> None:
    """Restore a revision from the check's snapshot, and compare the result with the cluster's HashKV. Raises
    Mismatch, or another BackupError if the revision cannot be restored."""
    others = {snapshot.name for snapshot in timeline.snapshots} - {check.snapshot}
    with scratch_directory() as directory:
        path = Path(directory) / "restored"
        restored = restore(repository, timeline.without(others), Moment(revision), path)
        with SnapshotFile(path) as file:
            found = file.hash_kv(check.compacted_revision)
    if restored.bypassed:
        raise restored.bypassed[0]
    if found != check.hash:
        raise Mismatch(
            f"revision {revision}, replayed from {check.snapshot}, has HashKV {found}, but the cluster had "
            f"{check.hash}: restore from another snapshot"
        )


def failure_of(repository: Repository, timeline: Timeline, revision: int, check: Check) -> BackupError | None:
    """Return the error that `compare` finds in the backup, if any. A StorageError is raised instead of
    returned, because it says nothing about the backup's content."""
    try:
        compare(repository, timeline, revision, check)
    except StorageError:
        raise
    except BackupError as error:
        return error
    return None


def trusted(repository: Repository, timeline: Timeline, moment: Moment) -> Timeline:
    """Return the timeline without any snapshot that must not be used to restore `moment`, because it has
    failed verification.

    A failed check is repeated, because its cause may be gone, and then tried with the preceding snapshot.
    Raises Mismatch if neither has the cluster's HashKV, or another BackupError.
    """
    base, _ = timeline.chain(moment.revision, moment.time_ms)
    verified = timeline.verified_revision(base)
    if not (failed := timeline.failure(base)) or moment.revision <= min(verified, failed.revision - 1):
        return timeline
    try:
        check = repository.get_record(failed, Check)
    except Damaged as damaged:
        raise Mismatch(f"revision {failed.revision} failed verification, and {damaged}") from None
    repeat = partial(failure_of, repository, timeline, failed.revision)
    if not isinstance(repeat(check), Mismatch):
        return timeline  # a restore notices by itself if it needs an object that is damaged or missing
    earlier = [snapshot.name for snapshot in timeline.snapshots if snapshot.position < base.position]
    if earlier and not repeat(replace(check, snapshot=earlier[-1])):
        return timeline.without({base.name})
    passed = [check.revision for check in timeline.of_kind(VERIFIED) if check.revision < failed.revision]
    advice = (
        f"--rev {passed[-1]} is the last revision that passed" if passed else "no earlier revision passed"
    )
    raise Mismatch(f"revision {failed.revision} failed verification: it differs from the cluster's; {advice}")


def verify(repository: Repository, timeline: Timeline) -> Iterator[BackupError | int]:
    """Read every object, and replay each snapshot to its newest check. Yield each problem, and each revision
    that has the cluster's HashKV. Raises StorageError."""
    links: list[tuple[Entry, str]] = []
    checks: dict[str, tuple[int, Check]] = {}
    segments = repository.get_records([entry for entry in timeline.entries if entry.kind == SEGMENT], Segment)
    for count, entry in enumerate(timeline.entries):
        repository.progress("Reading the objects", count, len(timeline.entries))
        try:
            if entry.kind == SNAPSHOT:
                repository.check(entry)
            elif entry.kind == SEGMENT:
                links.append((entry, next(segments)().previous))
            elif entry.kind in (VERIFIED, FAILED):
                check = repository.get_record(entry, Check)
                checks[check.snapshot] = entry.revision, check
        except Damaged as damaged:
            yield damaged
    yield from _missing(timeline, links)
    if lost := lost_end(timeline):
        yield lost
    snapshots = {snapshot.name for snapshot in timeline.snapshots}
    for name, (revision, check) in checks.items():
        if name in snapshots:
            yield failure_of(repository, timeline, revision, check) or revision
        else:
            yield Damaged(name, "is missing")


def _missing(timeline: Timeline, links: list[tuple[Entry, str]]) -> Iterator[Damaged]:
    """Yield an error for each object that a segment names as its predecessor, but that is absent. An absent
    object is no error if other objects cover its revisions, or if retention has removed it."""
    names = {entry.name for entry in timeline.entries}
    spans = timeline.spans()

    def is_covered(after: int, revision: int) -> bool:
        return any(span.first.revision <= after and revision <= span.last.revision for span in spans)

    for entry, name in links:
        previous = None if name in names else Entry.parse(name)
        if previous is None or is_covered(previous.after, previous.revision):
            continue
        has_expired = previous.position < timeline.segments[0].position
        if not (has_expired and is_covered(entry.revision, entry.revision)):
            yield Damaged(name, "is missing")
