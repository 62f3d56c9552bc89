"""The objects that a restore of the newest revision needs, and the checks that the storage still has them."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.errors import Lost
from clientctl.tools.backup.objects import VERIFIED, Entry
from clientctl.tools.backup.repository import Repository


@dataclass(frozen=True, slots=True)
class Chain:
    """A snapshot, and the segments that lead from it to the newest revision. Methods with a repository block,
    and raise Lost or StorageError."""

    base: Entry
    segments: Sequence[Entry] = ()
    has_failed: bool = False
    """True if a replay from the base has failed its verification."""

    @property
    def revision(self) -> int:
        return max(end.revision for end in self._ends)

    @property
    def _ends(self) -> list[Entry]:
        return [self.base, *self.segments[-1:]]

    def extended(self, segment: Entry) -> Chain:
        return replace(self, segments=[*self.segments, segment])

    def rebased(self, snapshot: Entry) -> Chain:
        """Return the chain that starts from a newer snapshot."""
        return Chain(snapshot, [segment for segment in self.segments if segment.revision > snapshot.revision])

    def check_last(self, repository: Repository) -> None:
        """Check that the storage has the object that the next segment will continue."""
        _require(repository, self._ends[-1])

    def check_ends(self, repository: Repository) -> None:
        """Check that the storage has the first and the last object. This detects a storage that was emptied
        or rolled back."""
        for entry in self._ends:
            _require(repository, entry)

    def check_all(self, repository: Repository) -> Timeline:
        """Check that the storage has all objects of the chain. Return the stored timeline, listed from the
        chain's oldest object on."""
        ours = [self.base, *self.segments]
        identity = self.base.timeline
        timeline = Timeline(identity, repository.entries(identity.folder, min(entry.name for entry in ours)))
        sizes = {entry.name: entry.size_bytes for entry in timeline.entries}
        for entry in ours:
            if (size_bytes := sizes.get(entry.name)) != entry.size_bytes:
                fate = "vanished from" if size_bytes is None else "changed in"
                raise Lost(f"{entry.name} has {fate} the storage")
        if not self.has_failed and (failed := timeline.failure(self.base)):
            raise Lost(f"revision {failed.revision} failed verification by another uploader")
        return timeline

    def foreign_objects(self, timeline: Timeline) -> list[Entry]:
        """Return what another uploader may have stored since the base: the newest segment with changes that
        is not in this chain, and the newest passed check of each snapshot."""
        ours = {segment.name for segment in self.segments}
        changes = [
            segment
            for segment in timeline.segments
            if segment.name not in ours and segment.revision > max(segment.after, self.base.revision)
        ]
        checks = [check for check in timeline.of_kind(VERIFIED) if check.position > self.base.position]
        # The uploader of a clone (a copy of the cluster that has the same id) verifies its own snapshot, and
        # only the checks of that snapshot reveal the clone. So one check of each snapshot is needed.
        newest_by_snapshot = {check.anchor: check for check in checks}
        return [*changes[-1:], *newest_by_snapshot.values()]


def _require(repository: Repository, entry: Entry) -> None:
    if not repository.storage.exists(entry.name):
        raise Lost(f"{entry.name} has vanished from the storage")
