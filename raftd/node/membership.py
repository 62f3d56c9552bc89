"""Who is a member, as far as this node has applied the log."""

from collections.abc import Sequence
from typing import NamedTuple

import trio

from raftd.core.members import Members
from raftd.core.messages import Entry, EntryKind
from raftd.kv import StateMachine
from raftd.kv.schema.log_entry import Applied
from raftd.store import ClusterIdentity, Member, ReadTransaction
from raftd.store.files.environment import LOG
from raftd.store.meta.membership import decode_membership


def read_members(payload: bytes) -> Members:
    """Return voters and learners of a MEMBERSHIP entry, for Raft."""
    cluster = decode_membership(payload, LOG, "")
    return Members(cluster.voters, cluster.learners)


class LogPosition(NamedTuple):
    entry: int
    """The index of an entry."""
    term: int


class Membership:
    """The present members. It has the attributes of a `ClusterIdentity`."""

    def __init__(
        self,
        first: ClusterIdentity,
        state_machine: StateMachine,
        reader: ReadTransaction,
        entries: Sequence[Entry] = (),
    ) -> None:
        """`first` are the members with which this directory began, `entries` those of its log that are not
        applied yet."""
        self.cluster = first
        self.changed_at = LogPosition(0, 0)
        """That of the entry that names them; zeros for those of the start of the cluster."""
        self.changed = trio.Event()
        """Set, and replaced, at each change."""
        if (row := state_machine.members(reader)) is not None:
            index, term, payload = row
            self.cluster, self.changed_at = decode_membership(payload, LOG, index), LogPosition(index, term)
        self._following: tuple[Member, ...] = ()
        """The members of the last change that the log has, until it is applied."""
        self._following_index = 0
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                self._following = decode_membership(entry.payload, LOG, entry.index).members
                self._following_index = entry.index

    @property
    def cluster_id(self) -> int:
        return self.cluster.cluster_id

    @property
    def members(self) -> tuple[Member, ...]:
        return self.cluster.members

    @property
    def reachable_members(self) -> tuple[Member, ...]:
        """Return all to whom this node must be able to speak: the members, and those that its log names
        already. Raft counts on them, and without them perhaps no leader can be elected that would commit the
        change."""
        known = {member.id for member in self.members}
        return (*self.members, *(member for member in self._following if member.id not in known))

    def name_of(self, member_id: int) -> str:
        """Return the name, or the id for one that has none (yet)."""
        member = self.cluster.member(member_id)
        return member.name if member is not None and member.name else f"{member_id:x}"

    def applied(self, entry: Entry, applied: Applied) -> None:
        """Take up an entry that was applied."""
        if entry.kind is EntryKind.MEMBERSHIP:
            self.cluster = decode_membership(entry.payload, LOG, entry.index)
            self.changed_at = LogPosition(entry.index, entry.term)
            if entry.index >= self._following_index:
                self._following = ()
            changed, self.changed = self.changed, trio.Event()
            changed.set()
