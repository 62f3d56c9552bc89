"""How entries name the members, and what a node knows of them once it has applied these entries."""

from collections.abc import Iterable
from typing import NamedTuple

from raftd.core.members import Members
from raftd.core.messages import Entry, EntryKind


def payload_of(members: Members, number: int) -> bytes:
    """`7:1,2,3+4` is the seventh change, after which 1, 2 and 3 are voters and 4 is a learner. The number
    makes each payload unique."""
    voters, learners = (",".join(map(str, part)) for part in members)
    return f"{number}:{voters}+{learners}".rstrip("+").encode()


def read_members(payload: bytes) -> Members:
    voters, _, learners = payload.decode().partition(":")[2].partition("+")
    return Members(_ids(voters), _ids(learners))


def _ids(text: str) -> tuple[int, ...]:
    return tuple(int(word) for word in text.split(",") if word)


def changes_in(entries: Iterable[Entry]) -> list[tuple[int, Members]]:
    """Index and content of each change. The first entry of a cluster names nobody: its members are given."""
    return [
        (entry.index, read_members(entry.payload))
        for entry in entries
        if entry.kind is EntryKind.MEMBERSHIP and entry.payload
    ]


class Membership(NamedTuple):
    """The members after some prefix of the log, the entry that names them, and who is no member any more."""

    members: Members
    changed_at: int = 0
    removed: frozenset[int] = frozenset()

    def names(self, node_id: int) -> bool:
        return node_id in self.members.voters or node_id in self.members.learners

    def after(self, entries: Iterable[Entry]) -> Membership:
        """The roster once these entries are applied too."""
        membership = self
        for index, members in changes_in(entries):
            before, now = ({*each.voters, *each.learners} for each in (membership.members, members))
            membership = Membership(members, index, membership.removed | (before - now))
        return membership
