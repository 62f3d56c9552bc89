"""The identity of a cluster's lineage.

A log index, term, revision, session or token means something only within one *lineage*. Bootstrapping a
cluster, restoring a backup and --force-new-cluster each begin a new one, like a timeline in PostgreSQL:

    A   1 --- 50 --- 80         the cluster is lost at revision 80
               \\
    B           51 --- 90       restored from a backup of revision 50; B's revision 60 is not A's

A lineage's id is the cluster id, which is random and is in the header of every reply. Any code that remembers
such a number across a reconnect must store that id with it.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgpack

from raftd.shared import errors
from raftd.shared.pb import table_pb2

ANCESTORS_MAX: Final = 16
"""A lineage remembers only this many ancestors, and treats older ones as unrelated."""
SNAPSHOT_KEY: Final = b"raftdHistory"
"""The key in a snapshot's bucket `meta` that holds `Lineage.encode`."""
CLUSTER_METADATA: Final = "raftd-cluster"
"""The metadata key with which a stream names the lineage that its sessions and revisions belong to."""
OTHER_LINEAGE: Final = errors.Error(
    errors.UNAVAILABLE, "raftd: the cluster has been restored or replaced since the caller connected"
)


class Fork(NamedTuple):
    """The point at which a lineage branched off: it has the same revisions as the lineage `parent`, up to and
    including `revision`."""

    parent: int
    revision: int


@dataclass(frozen=True, slots=True)
class Lineage:
    """A lineage's id, and the lineages that it descends from, nearest first."""

    id: int
    ancestors: tuple[Fork, ...] = ()

    def shared_with(self, other_id: int) -> float:
        """Return the last revision that is certainly the same in both lineages. The result is infinity if
        `other_id` is this lineage's id, and 0 if the other lineage is not an ancestor."""
        if other_id == self.id:
            return math.inf
        return next((fork.revision for fork in self.ancestors if fork.parent == other_id), 0)

    def forked(self, new_id: int, revision: int) -> Lineage:
        """Return the lineage that continues from this one's `revision`."""
        return Lineage(new_id, _up_to(revision, [(self.id, revision), *self.ancestors]))

    def encode(self, revision: int) -> bytes:
        """Return the record for a snapshot of this lineage at `revision`."""
        encoded: bytes = msgpack.packb(self.forked(0, revision).ancestors)
        return encoded

    def to_message(self) -> table_pb2.TableHistory:
        forks = [table_pb2.TableFork(parent=fork.parent, revision=fork.revision) for fork in self.ancestors]
        return table_pb2.TableHistory(ancestors=forks)

    @classmethod
    def of_table(cls, update: table_pb2.TableUpdate) -> Lineage:
        """Return the lineage that the first update of a leader table shows."""
        return cls(
            update.cluster_id, tuple(Fork(fork.parent, fork.revision) for fork in update.history.ancestors)
        )


def ancestors_in(record: bytes, revision: int) -> tuple[Fork, ...]:
    """Return the ancestors of a cluster that is restored from a snapshot at `revision`, given the snapshot's
    record. An empty or unreadable record yields no ancestors. That is safe, because clients then do not
    resume anything."""
    try:
        return _up_to(revision, msgpack.unpackb(record))
    except ValueError, TypeError:
        return ()


def _up_to(revision: int, forks: Iterable[Sequence[int]]) -> tuple[Fork, ...]:
    return tuple(Fork(int(parent), min(at, revision)) for parent, at in forks)[:ANCESTORS_MAX]


def differ(one_id: int, other_id: int) -> bool:
    """True if two ids belong to different lineages. An id of 0 means unknown, and differs from no other
    id."""
    return bool(one_id and other_id) and one_id != other_id


def check_lineage(metadata: Mapping[str, str], cluster_id: int) -> None:
    """Raise Status if a stream names a lineage other than the server's."""
    named = metadata.get(CLUSTER_METADATA)
    if named is not None and named != str(cluster_id):
        raise OTHER_LINEAGE.not_done()
