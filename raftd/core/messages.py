"""The messages between Raft nodes, as plain values.

Terms, fields and rules follow the Raft paper (Figure 2) and the thesis (§6.4 reads, §9.6 PreVote, §3.10
leadership transfer). Heartbeats are separate from AppendEntries, so that they never queue behind entries.
`raftd.peers.codec` serializes the messages.

Messages are tuples, because tuples are built and packed in C. Messages of different types are never compared.
Node ids are non-zero unsigned 64-bit integers. Terms and indexes start at 1; 0 means "before the log".
"""

from enum import IntEnum
from typing import NamedTuple


class EntryKind(IntEnum):
    """The kind of an entry's payload. The numbers are used on the wire and on disk."""

    NOOP = 0
    COMMANDS = 1
    MEMBERSHIP = 2


class Entry(NamedTuple):
    """One log record. Raft never looks into `payload`."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused
    term: int
    kind: EntryKind
    payload: bytes


class HardState(NamedTuple):
    """The state that must be durable before any reply depends on it. Term and vote are always written
    atomically."""

    term: int
    voted_for: int | None


class RequestVote(NamedTuple):
    """§5.2, §5.4.1. With `pre_vote` (thesis §9.6) `term` is the one in which the sender would campaign."""

    term: int
    last_log_index: int
    last_log_term: int
    pre_vote: bool
    leadership_transfer: bool


class RequestVoteReply(NamedTuple):
    """`term` is the voter's term, except that a granted PreVote echoes the requested term."""

    term: int
    granted: bool
    pre_vote: bool


class AppendEntries(NamedTuple):
    """§5.3. Without entries, it probes for the point where the logs diverge."""

    term: int
    prev_log_index: int
    prev_log_term: int
    leader_commit: int
    entries: tuple[Entry, ...]


class AppendEntriesReply(NamedTuple):
    """On success, the sender's log is durable and matches the leader's up to `match_index`, unless a newer
    leader has replaced some of these entries since. The leader that gets this reply can never commit the
    replaced entries.

    On rejection, `rejected_index` is the append's prev_log_index, and `conflict_index` and `conflict_term`
    say where to probe next (§5.3: the first index of the conflicting term; term 0 if the follower's log is
    too short).
    """

    term: int
    success: bool
    match_index: int
    rejected_index: int
    conflict_index: int
    conflict_term: int


class LogStart(NamedTuple):
    """Says that the leader's log begins after the entry `index` of term `index_term`. A follower without that
    entry needs a snapshot (§7); any other follower replies as it would to an append."""

    term: int
    index: int  # type: ignore[assignment]  # as in Entry
    index_term: int


class Heartbeat(NamedTuple):
    """Asserts leadership, and carries the commit index (capped at the receiver's match index) and a ReadIndex
    round."""

    term: int
    leader_commit: int
    round: int


class LogEnds(NamedTuple):
    """For each member, (node id, index, term) of the last committed entry that it is known to have on disk. A
    member whose log ends earlier has lost entries and must not be relied on."""

    term: int
    ends: tuple[tuple[int, int, int], ...]


class HeartbeatReply(NamedTuple):
    """`has_waiting_clients` is True if the sender has reads or watches that are waiting for entries to be
    applied."""

    term: int
    round: int
    has_waiting_clients: bool = False


class ReadIndex(NamedTuple):
    """A follower asks the leader for a safe read index (thesis §6.4). `nonce` is never reused, so an old
    reply cannot confirm a new read."""

    term: int
    nonce: int


class ReadIndexReply(NamedTuple):
    """`refused` is True if the sender is not the leader. Otherwise `index` covers everything committed before
    the request."""

    term: int
    nonce: int
    index: int  # type: ignore[assignment]  # as in Entry
    refused: bool


class TimeoutNow(NamedTuple):
    """Thesis §3.10: the leader asks its successor to campaign at once."""

    term: int


Message = (
    RequestVote
    | RequestVoteReply
    | AppendEntries
    | AppendEntriesReply
    | LogStart
    | Heartbeat
    | LogEnds
    | HeartbeatReply
    | ReadIndex
    | ReadIndexReply
    | TimeoutNow
)

REPLIES = (RequestVoteReply, AppendEntriesReply, HeartbeatReply, ReadIndexReply)
"""Replies travel on the stream that carried the request; all other messages on a stream that their sender
dialed."""

BULK = (AppendEntries, AppendEntriesReply, LogStart, LogEnds)
"""These messages travel on the data stream, in order; all others on the control stream."""


class Envelope(NamedTuple):
    """A message and its receiver."""

    to: int
    message: Message
