"""Interprets a `WriteSet`: its changes with their revisions, and its commands' results.

These functions would be methods of `WriteSet`, but its module cannot be compiled, because msgspec has to read
the types of its fields. Every put calls them, so they live here, in a module that is compiled.
"""

from collections.abc import Sequence
from itertools import accumulate, repeat

from raftd.kv.schema.write_set import GroupResults, ResultFields, WriteSet
from raftd.shared.errors import OK
from raftd.shared.session.fast_codec import header_only
from raftd.shared.session.messages import Outcome, Written


class Change:
    """A put, or a delete if `value` is None."""

    def __init__(self, key: bytes, revision: int, value: bytes | None, lease: int = 0) -> None:
        self.key = key
        self.revision = revision
        self.value = value
        self.lease = lease


def one_by_one(results: GroupResults) -> Sequence[ResultFields]:
    """Return one result for each command, expanding the compact form `Written`."""
    return results.results() if isinstance(results, Written) else results


def is_consistent(write_set: WriteSet) -> bool:
    """True if the lengths of the columns match."""
    commands, changes = len(write_set.sequences), len(write_set.keys)
    if write_set.counts:
        fits = len(write_set.counts) == commands and sum(write_set.counts) == changes
    else:
        fits = commands == changes
    return (
        fits
        and len(write_set.values) == changes
        and len(write_set.leases) in (0, changes)
        and len(write_set.replies) in (0, commands)
    )


def size_bytes_of(write_set: WriteSet) -> int:
    """The size in the log, ignoring integers."""
    return (
        sum(map(len, write_set.keys))
        + sum(map(len, filter(None, write_set.values)))
        + sum(map(len, write_set.replies))
    )


def revisions_of(write_set: WriteSet) -> int:
    """The number of revisions that the commands create."""
    return sum(map(bool, write_set.counts)) if write_set.counts else len(write_set.sequences)


def positions_of(write_set: WriteSet, first_revision: int) -> list[tuple[int, int]]:
    """Return the revision and sub-revision of each change."""
    if not write_set.counts:
        return list(zip(range(first_revision, first_revision + len(write_set.keys)), repeat(0), strict=False))
    counts = list(filter(None, write_set.counts))
    return [(revision, sub) for revision, count in enumerate(counts, first_revision) for sub in range(count)]


def results_of(write_set: WriteSet, first_revision: int) -> GroupResults:
    """Return the results of the commands. The first one that changes something creates
    `first_revision`."""
    if not write_set.counts and not write_set.replies:
        return Written(write_set.session, write_set.sequences, first_revision)
    counts = map(bool, write_set.counts) if write_set.counts else repeat(True, len(write_set.sequences))
    revisions = accumulate(counts, initial=first_revision - 1)
    next(revisions)  # skip the initial value
    session, ok, definite = write_set.session, int(OK), int(Outcome.DEFINITE)
    return [
        (session, sequence, ok, "", reply or header_only(revision), definite)
        for sequence, revision, reply in zip(
            write_set.sequences, revisions, write_set.replies or repeat(b""), strict=False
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
        self.positions += positions_of(write_set, first_revision)
        self.revisions += revisions_of(write_set)
        return first_revision
