"""The names and contents of a backup's objects (clientctl/FORMATS.md). This module does no I/O."""

import re
from dataclasses import dataclass
from typing import Final, Literal, Self

from msgspec import Struct

SNAPSHOT: Final = "snapshot"
SEGMENT: Final = "segment"
VERIFIED: Final = "verified"
FAILED: Final = "failed"
DIGEST_DIGITS: Final = 32

_NAME: Final = re.compile(
    r"(\d{4,})-([0-9a-f]{16})/(\d{13})-(\d{13})-(\d+)-(\d+)-(\d+)-([0-9a-f]{32})"
    rf"\.({SNAPSHOT}|{SEGMENT}|{VERIFIED}|{FAILED})"
)
MARKS: Final = "uploaders"
"""The folder of the marks."""
_MARK: Final = re.compile(
    rf"{MARKS}/(\d{{4,}})-([0-9a-f]{{16}})-([0-9a-f]{{16}})-(\d+)-(\d+)-([0-9a-f]+)\.(live|stopped)"
)

Row = tuple[bytes, bytes]
"""A row of etcd's database file."""


@dataclass(frozen=True, slots=True, order=True)
class TimelineId:
    number: int
    cluster_id: int

    @property
    def folder(self) -> str:
        return f"{self.number:04}-{self.cluster_id:016x}"


@dataclass(frozen=True, slots=True)
class Entry:
    """What a listing says about an object. Times are milliseconds since 1970 on the uploader's clock."""

    timeline: TimelineId
    kind: str
    begin_ms: int
    end_ms: int
    after: int
    """A segment holds the revisions after this one, through `revision`."""
    revision: int
    auth: int = 0
    """Changes whenever users or roles do; 0 if unknown."""
    digest: str = ""
    size_bytes: int = 0

    @property
    def name(self) -> str:
        return (
            f"{self.timeline.folder}/{self.begin_ms:013}-{self.end_ms:013}"
            f"-{self.after}-{self.revision}-{self.auth}-{self.digest}.{self.kind}"
        )

    @property
    def position(self) -> tuple[int, int]:
        """Orders objects by the state at their end."""
        return self.revision, self.end_ms

    @property
    def anchor(self) -> tuple[int, int]:
        """Orders objects for deletion. It is the object's `position`, except that a check takes the position
        of the snapshot that it has verified."""
        return self.position if self.kind in (SNAPSHOT, SEGMENT) else (self.after, self.begin_ms)

    @classmethod
    def parse(cls, name: str, size_bytes: int = 0) -> Self | None:
        """Return None if this is not the name of a backup's object."""
        if not (match := _NAME.fullmatch(name)):
            return None
        number, cluster_id, *numbers, digest, kind = match.groups()
        begin_ms, end_ms, after, revision, auth = map(int, numbers)
        timeline = TimelineId(int(number), int(cluster_id, 16))
        entry = cls(timeline, kind, begin_ms, end_ms, after, revision, auth, digest, size_bytes)
        return entry if entry.name == name else None


@dataclass(frozen=True, slots=True)
class Mark:
    """An empty object whose name says that an uploader writes a timeline, or has stopped doing so."""

    timeline: TimelineId
    origin: int
    """The id of the oldest ancestor of the cluster's lineage, or the lineage's own id if it has no ancestors.
    0 if the servers report no lineage."""
    turn: int
    """A counter that is higher than in all earlier marks under the URL. It shows which uploader wrote last,
    without relying on clocks."""
    revision: int
    """The timeline has reached at least this revision."""
    nonce: str
    """Eight random hexadecimal digits, followed by `members`."""
    is_live: bool = True

    @property
    def members(self) -> str:
        """The result of `read_members` for the uploader's cluster; empty in an old mark, whose nonce has only
        8 characters."""
        return self.nonce[8:]

    @property
    def name(self) -> str:
        return (
            f"{MARKS}/{self.timeline.folder}-{self.origin:016x}-{self.turn}-{self.revision}"
            f"-{self.nonce}.{'live' if self.is_live else 'stopped'}"
        )

    @classmethod
    def parse(cls, name: str) -> Self | None:
        """Return None if this is not the name of a mark."""
        if not (match := _MARK.fullmatch(name)):
            return None
        number, cluster_id, origin, turn, revision, nonce, state = match.groups()
        timeline = TimelineId(int(number), int(cluster_id, 16))
        mark = cls(timeline, int(origin, 16), int(turn), int(revision), nonce, state == "live")
        return mark if mark.name == name else None


class RecordedEvents(Struct, array_like=True):
    """The events of whole revisions, through `revision`, as a serialized WatchResponse."""

    seen_ms: int
    revision: int
    response: bytes


class Segment(Struct):
    format: Literal[1]
    previous: str
    """The name of the object that this one continues."""
    batches: list[RecordedEvents]
    leases: dict[int, int]
    """The TTL of each lease at the segment's end, by id; 0 if unknown."""
    last_row: Row | None
    """The newest key version up to the segment's end. A cluster that lacks it has a different history."""


class Check(Struct):
    """The cluster's HashKV at the revision in the object's name."""

    format: Literal[1]
    hash: int
    compacted_revision: int
    snapshot: str
    """The name of the snapshot from which the backup was replayed."""
