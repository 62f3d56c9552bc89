"""The state machine's counters and cursors: one row, read and written once per entry."""

from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Any, Final

from raftd.kv.schema.log_entry import NewerFormat
from raftd.kv.schema.tables import Reader, Transaction

STATE: Final = "state"
STATE_KEY: Final = b"state"
POLICY_KEY: Final = b"policy"
"""The row with users, roles and permissions (`raftd.kv.auth.policy`)."""
MEMBERS_KEY: Final = b"members"
"""The row with the last MEMBERSHIP entry: index, term and payload. The payload is opaque here."""
FIELDS_OF_RANGE: Final = 4
"""The length of a range's tombstone in `State.deletions`. A longer element is a lease's tombstone
(`raftd.kv.mvcc.range_tombstone`)."""
FIRST_NODE_ID: Final = 1
_FORMAT: Final = 6
"""The format of all tables of the state machine. Format 5 had different rows in `revisions`
(`raftd.kv.schema.migration`)."""
_FORMAT_DELETING: Final = 8
"""The format during a lazy deletion. A reader of format 6 would treat the pending keys as live. Format 7 was
the same as this one, without staged rows."""
_FORMAT_ENDING_LEASE: Final = 9
"""The format during a lazy deletion of a lease's keys that are interleaved with other keys."""
_FORMAT_WITH_POLICY: Final = 10
"""The format once users or roles have existed. A reader of format 9 would ignore them and allow
everything."""
_FORMAT_BEFORE_BUMP: Final = 11
"""The format of restored tables until `--bump-revision auto` is carried out. A reader of format 10 would skip
the bump, and diverge."""
_FORMAT_WITH_CHECKPOINTS: Final = 12
"""The format from the first lease checkpoint on. A reader of format 11 cannot read the rows of long leases,
and would acknowledge renewals without recording them."""
_FORMAT_WITH_PRUNING: Final = 13
"""The format from ENABLE_PRUNING on. A reader of format 12 would keep the links that other members remove."""
_KNOWN_FORMATS: Final = range(_FORMAT, _FORMAT_WITH_PRUNING + 1)


@dataclass(slots=True)
class State:
    """The row's fields. They are stored in this order, so add new ones at the end."""

    revision: int = 1
    """The current revision. An empty store is at 1; the first write creates 2."""
    compacted_revision: int = -1
    """Revisions below it are unreadable. -1 means never compacted, as in etcd, where clients can see the
    value."""
    cluster_time_ms: int = 0
    """The highest time in any applied entry. It is the state machine's only clock, so that replicas agree."""
    next_node_id: int = FIRST_NODE_ID
    """The next unused node id of the key trie. The ids start over when a compaction leaves no link."""
    session_count: int = 0
    next_expiry_ms: int = 0
    """No session expires before this cluster time."""
    lease_count: int = 0
    compaction_main: int = 0
    compaction_sub: int = 0
    """With `compaction_main`: the cursor in table `revisions` at which compaction resumes
    (`raftd.kv.mvcc.compaction`)."""
    deletions: tuple[tuple[Any, ...], ...] = ()
    """The range tombstones of unfinished lazy deletions, oldest first (`raftd.kv.mvcc.lazy_delete`). Replicas
    may differ in this field."""
    policy_changes: int = 0
    """How often users, roles and permissions have changed; 0 if there have never been any."""
    first_checkpoint_ms: int = -1
    """The cluster time of the first LEASE_CHECKPOINT; -1 if there has been none."""
    sweep_cursor: bytes | None = None
    """The links before this key have yet to be swept (`raftd.kv.mvcc.pruning`). None until ENABLE_PRUNING,
    and empty after the sweep."""

    @property
    def has_checkpoints(self) -> bool:
        return self.first_checkpoint_ms >= 0

    @property
    def has_links(self) -> bool:
        """True if the store may have the path of a long key in the key trie."""
        return self.next_node_id > FIRST_NODE_ID

    @property
    def prunes_links(self) -> bool:
        return self.sweep_cursor is not None

    @property
    def awaits_pruning(self) -> bool:
        """True if the leader should propose ENABLE_PRUNING. A store without links has nothing to prune, and
        stays in its older format."""
        return self.has_links and not self.prunes_links

    @classmethod
    def load(cls, reader: Reader) -> State:
        row = reader.get(STATE, STATE_KEY)
        if row is None:
            return cls()
        version, *fields = row
        if version not in _KNOWN_FORMATS:
            raise NewerFormat(f"table {STATE}: row of format {version}, this program knows {_FORMAT}")
        return cls(*fields)

    def save(self, transaction: Transaction) -> None:
        transaction.put(STATE, STATE_KEY, self.row())

    def row(self) -> tuple[Any, ...]:
        """Return the row in the lowest format that can hold it. The row is part of the tables' hash, which
        must be equal on all replicas, so this choice must not differ from the previous release's."""
        # Each slice below drops the trailing fields that its format does not have yet.
        fields = self.fields()
        if self.prunes_links:
            return (_FORMAT_WITH_PRUNING, *fields)
        if self.has_checkpoints:
            return (_FORMAT_WITH_CHECKPOINTS, *fields[:-1])
        if self.policy_changes:
            return (_FORMAT_WITH_POLICY, *fields[:-2])
        if not self.deletions:
            return (_FORMAT, *fields[:-4])
        of_leases = any(len(deletion) > FIELDS_OF_RANGE for deletion in self.deletions)
        return (_FORMAT_ENDING_LEASE if of_leases else _FORMAT_DELETING, *fields[:-3])

    def row_before_bump(self) -> tuple[Any, ...]:
        """Return a row in `_FORMAT_BEFORE_BUMP`. The bump's `save` replaces it with an ordinary one."""
        return (_FORMAT_BEFORE_BUMP, *self.fields()[:-2])

    def fields(self) -> tuple[Any, ...]:
        """Return the values of all fields, in order."""
        return _values(self)

    def restore(self, values: tuple[Any, ...]) -> None:
        """Set all fields to what `fields` returned."""
        for name, value in zip(_NAMES, values, strict=True):
            setattr(self, name, value)


_NAMES: Final = tuple(field.name for field in fields(State))
_values: Final = attrgetter(*_NAMES)
