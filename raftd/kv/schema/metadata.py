"""Numbers of the state machine that are not in a table of their own: one record, read and written once per
entry."""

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
"""The row with the last MEMBERSHIP entry: its index, its term and its payload, into which nobody looks
here."""
FIELDS_OF_RANGE: Final = 4
"""An element of `State.deletions` with more is a lease's (`raftd.kv.mvcc.range_tombstone`)."""
_FORMAT: Final = 6
"""The format of all tables of the state machine. Format 5 had other rows in `revisions`
(`raftd.kv.schema.migration`)."""
_FORMAT_DELETING: Final = 8
"""The format while a deletion is under way. Earlier releases would take its keys for living ones. In format 7
nothing was written between them meanwhile."""
_FORMAT_ENDING_LEASE: Final = 9
"""The format while a lease's keys are being deleted that have others between them."""
_FORMAT_WITH_POLICY: Final = 10
"""The format once there have been users or roles. Earlier releases would let everybody in."""
_KNOWN_FORMATS: Final = (_FORMAT, 7, _FORMAT_DELETING, _FORMAT_ENDING_LEASE, _FORMAT_WITH_POLICY)


@dataclass(slots=True)
class State:
    revision: int = 1
    """The current revision. An empty store has 1; the first write makes 2."""
    compacted_revision: int = -1
    """Revisions below it are gone; etcd's value for "never compacted" is -1, and a client can see it."""
    cluster_time_ms: int = 0
    """The highest time of any applied entry: the only clock of the state machine (hazard 33)."""
    next_node_id: int = 1
    """The next free id of the key trie."""
    session_count: int = 0
    next_expiry_ms: int = 0
    """No session can have expired before this cluster time."""
    lease_count: int = 0
    compaction_main: int = 0
    compaction_sub: int = 0
    """With `compaction_main`: the place in table `revisions` where the compaction continues
    (`raftd.kv.mvcc.compaction`)."""
    deletions: tuple[tuple[Any, ...], ...] = ()
    """What is left of deletions of very many keys, the oldest first (`raftd.kv.mvcc.lazy_delete`). Nodes
    differ in it."""
    policy_changes: int = 0
    """So often have users, roles and permissions changed; 0 if there have never been any."""

    @property
    def has_links(self) -> bool:
        """True if there has ever been a key so long that it has a path in the key trie."""
        return self.next_node_id > 1

    @classmethod
    def load(cls, reader: Reader) -> "State":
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
        fields = self.fields()
        if self.policy_changes:
            return (_FORMAT_WITH_POLICY, *fields)
        if not self.deletions:
            return (_FORMAT, *fields[:-2])
        of_leases = any(len(it) > FIELDS_OF_RANGE for it in self.deletions)
        return (_FORMAT_ENDING_LEASE if of_leases else _FORMAT_DELETING, *fields[:-1])

    def fields(self) -> tuple[Any, ...]:
        """Return the values of all fields, in order."""
        return _values(self)

    def restore(self, values: tuple[Any, ...]) -> None:
        """Set all fields to what `fields` returned."""
        for name, value in zip(_NAMES, values, strict=True):
            setattr(self, name, value)


_NAMES: Final = tuple(field.name for field in fields(State))
_values: Final = attrgetter(*_NAMES)
