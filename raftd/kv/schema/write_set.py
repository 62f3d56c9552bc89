"""What the commands of one client came to, as the leader has decided it: changes without conditions.

Such a group stands in the log in the place of its commands (`raftd.kv.schema.log_entry`). Each node writes
the changes and keeps the replies; it neither parses nor compares anything.
"""

from collections.abc import Sequence
from itertools import accumulate, repeat
from typing import NamedTuple

from raftd.shared.errors import OK
from raftd.shared.session_stream.fast_codec import header_only
from raftd.shared.session_stream.messages import Outcome, Written

ResultFields = tuple[int, int, int, str, bytes, int]
"""The fields of a `Result`. Handled as plain tuples: making one with names costs a tenth of a whole put."""
GroupResults = Sequence[ResultFields] | Written
"""Results of the commands of one group, in order."""


def one_by_one(results: GroupResults) -> Sequence[ResultFields]:
    return results.results() if isinstance(results, Written) else results


class Change:
    """A put; without a value, a deletion."""

    __slots__ = ("key", "lease", "revision", "value")

    def __init__(self, key: bytes, revision: int, value: bytes | None, lease: int = 0) -> None:
        self.key = key
        self.revision = revision
        self.value = value
        self.lease = lease


class WriteSet(NamedTuple):
    """Commands, in order, column by column, and their changes, likewise. A column that says nothing is
    empty, as most are: a put of a key and a value needs three."""

    session: int
    first_outstanding: int
    """Both are those of the commands (`raftd.kv.schema.log_entry.Group`)."""
    sequences: tuple[int, ...]
    keys: tuple[bytes, ...]
    values: tuple[bytes | None, ...]
    """None deletes the key, which is there."""
    leases: tuple[int, ...] = ()
    """The lease to which each key is attached from now on; 0 is none. Empty: no key has one."""
    counts: tuple[int, ...] = ()
    """The number of changes that each command makes, all at one revision; with none it makes no revision.
    Empty: each command makes one change."""
    replies: tuple[bytes, ...] = ()
    """The serialized etcd responses. An empty one has nothing but its revision."""

    @property
    def is_consistent(self) -> bool:
        """True if the columns have lengths that fit together."""
        commands, changes = len(self.sequences), len(self.keys)
        if self.counts:
            fits = len(self.counts) == commands and sum(self.counts) == changes
        else:
            fits = commands == changes
        return (
            fits
            and len(self.values) == changes
            and len(self.leases) in (0, changes)
            and len(self.replies) in (0, commands)
        )

    @property
    def size_bytes(self) -> int:
        """The size in the log, but for numbers."""
        return (
            sum(map(len, self.keys)) + sum(map(len, filter(None, self.values))) + sum(map(len, self.replies))
        )

    @property
    def revisions(self) -> int:
        """The number of revisions that the group makes."""
        return sum(map(bool, self.counts)) if self.counts else len(self.sequences)

    def places(self, first_revision: int) -> list[tuple[int, int]]:
        """Return main revision and sub-revision of each change."""
        if not self.counts:
            return list(zip(range(first_revision, first_revision + len(self.keys)), repeat(0), strict=False))
        counts = list(filter(None, self.counts))
        return [
            (revision, sub) for revision, count in enumerate(counts, first_revision) for sub in range(count)
        ]

    def results(self, first_revision: int) -> GroupResults:
        """Return the results of the commands, the first of which makes `first_revision`, or a later one if it
        changes nothing."""
        if not self.counts and not self.replies:
            return Written(self.session, self.sequences, first_revision)
        counts = map(bool, self.counts) if self.counts else repeat(True, len(self.sequences))
        revisions = accumulate(counts, initial=first_revision - 1)
        next(revisions)
        session, ok, decided = self.session, int(OK), int(Outcome.DECIDED)
        return [
            (session, sequence, ok, "", reply or header_only(revision), decided)
            for sequence, revision, reply in zip(
                self.sequences, revisions, self.replies or repeat(b""), strict=False
            )
        ]


class WriteBatch:
    """The changes of successive groups, column by column, and the number of revisions that they make."""

    def __init__(self) -> None:
        self.revisions = 0
        self.keys: list[bytes] = []
        self.values: list[bytes | None] = []
        self.leases: list[int] = []
        self.places: list[tuple[int, int]] = []
        """Main revision and sub-revision."""

    def add(self, group: WriteSet, revision: int) -> int:
        """Return the first revision that the group makes. `revision` is the one before all these changes."""
        first_revision = revision + self.revisions + 1
        self.keys += group.keys
        self.values += group.values
        self.leases += group.leases or (0,) * len(group.keys)
        self.places += group.places(first_revision)
        self.revisions += group.revisions
        return first_revision
