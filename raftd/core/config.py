"""The limits and timers of the Raft core. Times are in ticks of `tick_ms`."""

from dataclasses import dataclass
from typing import Final

from raftd.core.members import ReadMembers

ENTRY_OVERHEAD_BYTES: Final = 32
"""The size of an entry in addition to its payload, on the wire and in memory."""

MAX_TERM_OR_INDEX: Final = 2**63 - 1
"""A message with a higher term or index is malformed: no real cluster ever gets this far."""


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The settings of one node's Raft. `voters` and `learners` are the membership as of the last applied
    entry at startup; `read_members` decodes later membership entries."""

    node_id: int
    voters: tuple[int, ...]
    tick_ms: int = 5
    learners: tuple[int, ...] = ()
    read_members: ReadMembers | None = None

    heartbeat_ticks: int = 10
    election_timeout_ticks: int = 60
    """The election timeout, T. The followers of a silent leader campaign in their slots, which begin after T;
    any other wait for an election is random in [T, 2T). T is also the time after which a leader without a
    majority steps down (CheckQuorum), a sync is overdue, and a leadership transfer is aborted."""
    hung_sync_timeouts: int = 4
    """A sync counts as hung after this many election timeouts. A leader with a hung sync steps down if a
    majority has entries on disk that the leader's disk lacks. Until then that majority commits the leader's
    entries, so the wait costs clients nothing."""
    slow_quorum_factor: int = 3
    """While the majority itself is slow to commit, the time until a sync counts as hung is multiplied by this
    factor."""
    fast_election_ticks: tuple[int, int] = (1, 8)
    """The range of the wait before a PreVote after the leader's stream broke, and before the first retry of a
    split vote."""

    append_retry_ticks: int = 30
    """A follower that has acknowledged nothing for this long is probed again, in case its appends were
    lost."""
    batch_ticks: int = 0
    """The longest delay of entries for a follower that the quorum does not need. While entries arrive at most
    half this many ticks apart, such a follower gets them in batches. A commit notification is delayed equally
    long, since the next append may carry it. Neither delay applies to a follower that serves reads or
    watches. Unless this is 0, the read rounds between two heartbeats also go only to a quorum."""
    max_append_bytes: int = 256 * 1024
    """The maximum size of one append; a larger entry is sent by itself."""
    max_inflight_appends: int = 64
    """The maximum number of unacknowledged appends per follower."""
    max_inflight_bytes: int = 1024 * 1024
    """The maximum size of the unacknowledged appends per follower; a single larger append is allowed. The
    peer link buffers this much, and would drop anything more."""

    max_uncommitted_bytes: int = 64 * 1024 * 1024
    """Proposals are refused while this many bytes are waiting to be committed and applied. A follower accepts
    no new entries while twice as many are waiting to be applied."""
    max_unapplied_entries: int = 8192
    """The maximum number of entries that are handed out but not yet applied. Proposals are also refused while
    this many entries, however small, are waiting to be committed and applied."""
    max_apply_bytes: int = 4 * 1024 * 1024
    """The maximum size of the committed entries in one Ready."""
    log_cache_bytes: int = 20 * 1024 * 1024
    """Memory for caching applied, durable entries, which serve lagging followers."""

    read_retry_ticks: int = 10
    """A follower retries an unanswered ReadIndex after this long, with a new nonce."""
    max_read_rounds: int = 4
    """The maximum number of ReadIndex rounds in flight; further reads wait and share the next round."""
    max_pending_reads: int = 10_000

    @property
    def idle_heartbeat_ticks(self) -> int:
        """The heartbeat interval of a leader that has had no proposal or read for an election timeout.
        Heartbeats are most of an idle cluster's cost. Three still fit into an election timeout."""
        return max(self.heartbeat_ticks, min(2 * self.heartbeat_ticks, self.election_timeout_ticks // 3))

    def __post_init__(self) -> None:
        members = (*self.voters, *self.learners)
        assert self.node_id in members, f"node {self.node_id:x} is not among the members {members}"
        assert 0 not in members, "0 is not a node id"
        assert len(set(members)) == len(members), f"duplicate member in {members}"
        assert 0 < self.heartbeat_ticks < self.election_timeout_ticks, "heartbeats must outpace elections"
        low, high = self.fast_election_ticks
        assert 0 < low <= high < self.election_timeout_ticks, f"fast election in {low}..{high} ticks"
