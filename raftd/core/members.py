"""The cluster membership according to the log (thesis §4.1).

A change takes effect as soon as its entry is appended, without waiting for the commit. If the entry is
truncated, the previous membership applies again.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from raftd.core.messages import Entry, EntryKind


class Members(NamedTuple):
    """The ids of the members. Learners receive entries but are part of no quorum (thesis §4.2.1)."""

    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()


ReadMembers = Callable[[bytes], Members]
"""Decodes the payload of a MEMBERSHIP entry."""


class MemberHistory:
    """The current membership, and earlier ones that a truncation could restore. Leaders keep at most one
    change uncommitted, so that the old and new majorities overlap."""

    __slots__ = ("_changes", "_read")

    def __init__(self, members: Members, read: ReadMembers | None) -> None:
        """Without `read`, the membership never changes."""
        self._read = read
        self._changes: list[tuple[int, Members]] = [(0, members)]
        """(index, membership) for each change; the last one is in effect."""

    @property
    def current(self) -> Members:
        return self._changes[-1][1]

    @property
    def changed_at(self) -> int:
        """The index of the current membership's entry; 0 for the membership at startup."""
        return self._changes[-1][0]

    def may_be_member(self, node_id: int) -> bool:
        """True for a current member, and for a node that would be a member again after a truncation."""
        return any(node_id in members.voters or node_id in members.learners for _, members in self._changes)

    def on_appended(self, entries: Sequence[Entry]) -> bool:
        """Adopt the membership changes among these entries. Return True if there are any."""
        changes = [
            (entry.index, self._read(entry.payload))
            for entry in entries
            if entry.kind is EntryKind.MEMBERSHIP and self._read and entry.index > self.changed_at
        ]
        self._changes += changes
        return bool(changes)

    def cut(self, first_index: int) -> bool:
        """Undo the changes from this index on. Return True if there were any."""
        before = len(self._changes)
        while self.changed_at >= first_index:
            self._changes.pop()
        return len(self._changes) < before

    def on_committed(self, index: int) -> None:
        """Drop the memberships that a committed change has superseded."""
        while len(self._changes) > 1 and self._changes[1][0] <= index:
            del self._changes[0]
