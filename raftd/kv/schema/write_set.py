"""Write sets: the unconditional changes, and the replies, that result from evaluating commands.

The leader logs a write set instead of the commands (`raftd.kv.schema.log_entry`). Each node writes the
changes and stores the replies, without parsing a request or comparing anything.
"""

from collections.abc import Sequence
from itertools import accumulate, repeat
from typing import NamedTuple

from raftd.shared.errors import OK
from raftd.shared.session.fast_codec import header_only
from raftd.shared.session.messages import Outcome, Written

ResultFields = tuple[int, int, int, str, bytes, int]
"""The fields of a `Result` as a plain tuple: building a named one costs a tenth of a whole put."""
GroupResults = Sequence[ResultFields] | Written
"""The results of a group's commands, in order."""


def one_by_one(results: GroupResults) -> Sequence[ResultFields]:
    return results.results() if isinstance(results, Written) else results


class Change:
    """A put, or a delete if `value` is None."""

    __slots__ = ("key", "lease", "revision", "value")

    def __init__(self, key: bytes, revision: int, value: bytes | None, lease: int = 0) -> None:
        self.key = key
        self.revision = revision
        self.value = value
        self.lease = lease


class WriteSet(NamedTuple):
    """The changes and replies of one client's consecutive commands, stored by column. A column that holds
    only defaults is left empty, so plain puts need only three columns."""

    session: int
    first_outstanding: int
    """With `session`: as in `raftd.kv.schema.log_entry.Group`."""
    sequences: tuple[int, ...]
    keys: tuple[bytes, ...]
    values: tuple[bytes | None, ...]
    """None deletes the key, which is known to exist."""
    leases: tuple[int, ...] = ()
    """The lease of each key from now on; 0 for none. Empty if no key has one."""
    counts: tuple[int, ...] = ()
    """The number of changes of each command, which share one revision; a command without changes creates no
    revision. Empty if each command makes one change."""
    replies: tuple[bytes, ...] = ()
    """The serialized etcd responses. An empty one stands for a reply with only a header."""

    @property
    def is_consistent(self) -> bool:
        """True if the lengths of the columns match."""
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
        """The size in the log, ignoring integers."""
        return (
            sum(map(len, self.keys)) + sum(map(len, filter(None, self.values))) + sum(map(len, self.replies))
        )

    @property
    def revisions(self) -> int:
        """The number of revisions that the commands create."""
        return sum(map(bool, self.counts)) if self.counts else len(self.sequences)

    def positions(self, first_revision: int) -> list[tuple[int, int]]:
        """Return the revision and sub-revision of each change."""
        if not self.counts:
            return list(zip(range(first_revision, first_revision + len(self.keys)), repeat(0), strict=False))
        counts = list(filter(None, self.counts))
        return [
            (revision, sub) for revision, count in enumerate(counts, first_revision) for sub in range(count)
        ]

    def results(self, first_revision: int) -> GroupResults:
        """Return the results of the commands. The first one that changes something creates
        `first_revision`."""
        if not self.counts and not self.replies:
            return Written(self.session, self.sequences, first_revision)
        counts = map(bool, self.counts) if self.counts else repeat(True, len(self.sequences))
        revisions = accumulate(counts, initial=first_revision - 1)
        next(revisions)
        session, ok, write_sets = self.session, int(OK), int(Outcome.DEFINITE)
        return [
            (session, sequence, ok, "", reply or header_only(revision), write_sets)
            for sequence, revision, reply in zip(
                self.sequences, revisions, self.replies or repeat(b""), strict=False
            )
        ]


class WriteBatch:
    """Consecutive write sets merged by column, so that the store can write them in one call."""

    def __init__(self) -> None:
        self.revisions = 0
        self.keys: list[bytes] = []
        self.values: list[bytes | None] = []
        self.leases: list[int] = []
        self.positions: list[tuple[int, int]] = []
        """The revision and sub-revision of each change."""

    def add(self, write_set: WriteSet, revision: int) -> int:
        """Append a write set and return its first revision. `revision` is the store's, before the whole
        batch."""
        first_revision = revision + self.revisions + 1
        self.keys += write_set.keys
        self.values += write_set.values
        self.leases += write_set.leases or (0,) * len(write_set.keys)
        self.positions += write_set.positions(first_revision)
        self.revisions += write_set.revisions
        return first_revision
