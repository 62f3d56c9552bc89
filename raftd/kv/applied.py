"""What applying one log entry reports to the node."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftd.kv.auth.policy import Policy
from raftd.kv.schema.lease_rows import LeaseChange
from raftd.kv.schema.log_entry import Divergence
from raftd.kv.schema.write_set import GroupResults


@dataclass(slots=True)
class Applied:
    """The effects of an entry or a batch: the results of each group, in order, and the changes that the node
    must know of.

    A result is the same on every node. Its `body` is the serialized etcd response, with only the revision in
    its header; the answering node adds the rest (`raftd.shared.session.fast_codec.NodeFields`).
    """

    results: Sequence[GroupResults]
    first_revision: int
    """The entry created the revisions from `first_revision` through `revision`. If it created none,
    `first_revision` is the higher of the two."""
    revision: int
    """The store's revision after the entry."""
    compacted_revision: int
    compaction_pending: bool
    """True if old versions or links remain to be removed; the leader then proposes COMPACT_STEP commands."""
    lease_changes: Sequence[LeaseChange]
    """In order: one entry may grant, revoke and grant the same lease again."""
    bugs: Sequence[str] = ()
    """Tracebacks of commands that were rolled back because they hit a bug."""
    highest_numbers: Sequence[int] = ()
    """For each group: the highest sequence number that its session has used; -1 if there is no such
    session."""
    session_count: int = 0
    new_versions: Sequence[Mapping[bytes, bytes]] | None = ()
    """The new rows of table `revisions`, in order (`raftd.kv.schema.version_rows`). None if there are too
    many; they must then be read from the table."""
    deleted: tuple[bytes, bytes | None] | None = None
    """The key range, if the entry's only change was a lazy deletion. An end of None is unbounded."""
    cluster_time_ms: int = 0
    """See `State`."""
    policy: Policy | None = None
    """Users, roles and permissions after the entry; None for an entry without commands."""
    divergence: Divergence | None = None
    """Set if the entry was inconsistent with the tables. The entry was applied as far as possible, and its
    results are not to be trusted."""
    renewed_tokens: Sequence[bytes] = ()
    """The digests of the tokens that were in use (`raftd.kv.auth.token_renewals`)."""
    is_deleting: bool = False
    """True if a lazy deletion has rows left to remove in the background."""
    awaits_pruning: bool = False
    """See `State`."""
    removed_bytes: int | None = None
    """The size of the rows that the entry's compaction steps have removed from table `revisions`. None if the
    entry has no such step."""
