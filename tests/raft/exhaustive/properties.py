"""The safety properties of the Raft paper (Figure 3), for two nodes at one moment.

What a node has applied stays on its disk, and what a leader has said stays among the messages. So a property
that two moments of a history break is broken between two nodes of one state as well.
"""

from itertools import pairwise
from typing import NamedTuple

from raftd.core.messages import Entry
from raftd.core.ready import Role


class View(NamedTuple):
    """The part of a node's state that the properties refer to."""

    role: Role
    term: int
    kept_term: int
    """The one on its disk, which no crash takes away."""
    entries: tuple[Entry, ...]
    commit_index: int


def broken_by(one: View, other: View) -> str | None:
    """Return the property that does not hold between two nodes, or None."""
    if one.role is other.role is Role.LEADER and one.term == other.term:
        return f"Election Safety: two leaders of term {one.term}"
    shared = 0
    for mine, theirs in zip(one.entries, other.entries, strict=False):
        if mine != theirs:
            break
        shared += 1
    for mine, theirs in zip(one.entries[shared:], other.entries[shared:], strict=False):
        if mine.term == theirs.term:
            return f"Log Matching: {mine.index}@{mine.term} follows different entries"
    committed = min(one.commit_index, other.commit_index)
    if committed > shared:
        return f"State Machine Safety: entry {shared + 1} is committed with two contents"
    for leader, node in ((one, other), (other, one)):
        if leader.role is Role.LEADER and leader.term >= node.term and node.commit_index > shared:
            return f"Leader Completeness: the leader of term {leader.term} lacks committed entry {shared + 1}"
    return None


def broken_within(before: View, after: View) -> str | None:
    """Return the property that a step of one node breaks, or None. A restart counts as none."""
    if after.term < before.term:
        return f"Term Monotonic: {before.term} → {after.term}"
    leads_on = before.role is after.role is Role.LEADER and before.term == after.term
    if leads_on and after.entries[: len(before.entries)] != before.entries:
        return f"Leader Append-Only: the leader of term {after.term} changes its log"
    if any(earlier.term > later.term for earlier, later in pairwise(after.entries)):
        return "Log Terms: they decrease"
    return None
