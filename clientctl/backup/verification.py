"""Checks a backup: the checksums of its objects, their continuity, and the cluster's HashKV.

All functions block.
"""

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from clientctl.backup.catalog import Timeline
from clientctl.backup.errors import BackupError, Damaged, StorageError
from clientctl.backup.objects import FAILED, SEGMENT, SNAPSHOT, VERIFIED, Check, Entry, Segment
from clientctl.backup.replay import Moment, restore
from clientctl.backup.repository import Repository
from clientctl.backup.snapshot_file import SnapshotFile


def compare(repository: Repository, timeline: Timeline, revision: int, check: Check) -> None:
    """Restore a revision from the check's snapshot, and compare the result with the cluster's HashKV. Raises
    BackupError."""
    others = {it.name for it in timeline.snapshots} - {check.snapshot}
    with TemporaryDirectory(prefix="raftd-backup-") as directory:
        path = Path(directory) / "restored"
        restored = restore(repository, timeline.without(others), Moment(revision), path)
        with SnapshotFile(path) as file:
            found = file.hash_kv(check.compacted_revision)
    if restored.bypassed:
        raise restored.bypassed[0]
    if found != check.hash:
        raise BackupError(
            f"revision {revision}, replayed from {check.snapshot}, has HashKV {found}, but the cluster had "
            f"{check.hash}: restore from another snapshot"
        )


def verify(repository: Repository, timeline: Timeline) -> Iterator[BackupError | int]:
    """Read every object, and replay each snapshot to its newest check. Yield each problem, and each revision
    that has the cluster's HashKV. Raises StorageError."""
    links: list[tuple[Entry, str]] = []
    checks: dict[str, tuple[int, Check]] = {}
    for count, entry in enumerate(timeline.entries):
        repository.progress("Reading the objects", count, len(timeline.entries))
        try:
            if entry.kind == SNAPSHOT:
                repository.check(entry)
            elif entry.kind == SEGMENT:
                links.append((entry, repository.get_record(entry, Segment).previous))
            elif entry.kind in (VERIFIED, FAILED):
                check = repository.get_record(entry, Check)
                checks[check.snapshot] = entry.revision, check
        except Damaged as damaged:
            yield damaged
    yield from _missing(timeline, links)
    snapshots = {it.name for it in timeline.snapshots}
    for name, (revision, check) in checks.items():
        try:
            if name not in snapshots:
                raise Damaged(name, "is missing")
            compare(repository, timeline, revision, check)
            yield revision
        except StorageError:
            raise
        except BackupError as error:
            yield error


def _missing(timeline: Timeline, links: list[tuple[Entry, str]]) -> Iterator[Damaged]:
    """Yield the absent objects that segments continue, unless others cover them or retention removed them."""
    names, spans = {it.name for it in timeline.entries}, timeline.spans()

    def is_covered(after: int, revision: int) -> bool:
        return any(span.first.revision <= after and revision <= span.last.revision for span in spans)

    for entry, name in links:
        previous = None if name in names else Entry.parse(name)
        if previous is None or is_covered(previous.after, previous.revision):
            continue
        has_expired = previous.position < timeline.segments[0].position
        if not (has_expired and is_covered(entry.revision, entry.revision)):
            yield Damaged(name, "is missing")
