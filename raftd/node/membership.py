"""The cluster's membership, as of the last entry that this node has applied."""

from collections.abc import Sequence
from typing import NamedTuple

import trio

from raftd.core.members import Members
from raftd.core.messages import Entry, EntryKind
from raftd.kv import StateMachine
from raftd.kv.applied import Applied
from raftd.store import ClusterIdentity, Member, ReadTransaction
from raftd.store.files.environment import LOG
from raftd.store.meta.membership import decode_membership


def read_members(payload: bytes) -> Members:
    """Return voters and learners of a MEMBERSHIP entry, for Raft."""
    cluster = decode_membership(payload, LOG, "")
    return Members(cluster.voters, cluster.learners)


class LogPosition(NamedTuple):
    entry: int
    """The entry's index."""
    term: int


class Membership:
    """The current members, with the attributes of a `ClusterIdentity`."""

    def __init__(
        self,
        first: ClusterIdentity,
        state_machine: StateMachine,
        reader: ReadTransaction,
        entries: Sequence[Entry] = (),
    ) -> None:
        """`first` is the membership with which the data directory was created; `entries` are the log's
        unapplied entries."""
        self.cluster = first
        self.changed_at = LogPosition(0, 0)
        """The position of the last MEMBERSHIP entry; zeros for the initial membership."""
        self.changed = trio.Event()
        """Set, and replaced, at each change."""
        if (row := state_machine.members(reader)) is not None:
            index, term, payload = row
            self.cluster, self.changed_at = decode_membership(payload, LOG, index), LogPosition(index, term)
        self._unapplied: tuple[Member, ...] = ()
        """The members of the log's last membership change, until it is applied."""
        self._unapplied_index = 0
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                self._unapplied = decode_membership(entry.payload, LOG, entry.index).members
                self._unapplied_index = entry.index

    @property
    def cluster_id(self) -> int:
        return self.cluster.cluster_id

    @property
    def members(self) -> tuple[Member, ...]:
        return self.cluster.members

    @property
    def reachable_members(self) -> tuple[Member, ...]:
        """The nodes that this node must be able to reach: the members, and any nodes that an unapplied change
        adds. Raft already counts those nodes, and may need them to elect a leader that commits the change."""
        known = {member.id for member in self.members}
        return (*self.members, *(member for member in self._unapplied if member.id not in known))

    def name_of(self, member_id: int) -> str:
        """Return a member's name, or its id if it has no name yet."""
        member = self.cluster.member(member_id)
        return member.name if member is not None and member.name else f"{member_id:x}"

    def on_applied(self, entry: Entry, applied: Applied) -> None:
        """Update the membership from an applied entry."""
        if entry.kind is EntryKind.MEMBERSHIP:
            self.cluster = decode_membership(entry.payload, LOG, entry.index)
            self.changed_at = LogPosition(entry.index, entry.term)
            if entry.index >= self._unapplied_index:
                self._unapplied = ()
            changed, self.changed = self.changed, trio.Event()
            changed.set()
