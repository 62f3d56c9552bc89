"""Every bound and timer of the Raft core, in one place. Times are ticks; a tick lasts `tick_ms`."""

from dataclasses import dataclass
from typing import Final

from raftd.core.members import ReadMembers

ENTRY_OVERHEAD_BYTES: Final = 32
"""Cost of an entry beside its payload, on the wire and in memory."""

MAX_TERM_OR_INDEX: Final = 2**63 - 1
"""A remote message with a greater number is malformed: no honest cluster ever counts this far."""


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The settings of one node's Raft. `voters` and `learners` are the members at the start, as of the last
    applied entry; `read_members` tells what later entries make of them."""

    node_id: int
    voters: tuple[int, ...]
    tick_ms: int = 5
    learners: tuple[int, ...] = ()
    read_members: ReadMembers | None = None

    heartbeat_ticks: int = 10
    election_timeout_ticks: int = 60
    """Randomised for each wait in [T, 2T). Also the age at which a leader without a majority gives up
    (CheckQuorum), a sync counts as overdue and a leadership transfer is aborted."""
    hung_sync_timeouts: int = 4
    """After so many election timeouts a leader's sync counts as hanging, if a majority is ahead meanwhile."""
    fast_election_ticks: tuple[int, int] = (1, 8)
    """Wait before the PreVote that follows a broken leader stream, and before the first retry of a split
    vote."""

    append_retry_ticks: int = 30
    """A follower that has acknowledged nothing for so long is probed again: its appends may be lost."""
    gather_ticks: int = 0
    """While entries follow each other within so many ticks, followers without which a majority commits get
    theirs this much later, together. A message that only tells of a commit is held back as long, because the
    next append may tell of it. Neither goes for a follower at which somebody reads or watches."""
    max_append_bytes: int = 256 * 1024
    """Bytes in one append; a single larger entry travels alone."""
    max_inflight_appends: int = 64
    """Unacknowledged AppendEntries for each follower."""
    max_inflight_bytes: int = 1024 * 1024
    """Bytes of unacknowledged appends for each follower; a single larger append is allowed. The link holds as
    much: it would drop more, which would be asked for again."""

    max_uncommitted_bytes: int = 64 * 1024 * 1024
    """Proposals are refused while so many bytes wait to be committed and applied here. A follower takes no
    new entries while twice as many wait to be applied."""
    max_unapplied_entries: int = 8192
    """Entries that are handed out to be applied before the first of them is. Proposals are refused while so
    many wait for a majority or to be applied, however small they are."""
    max_apply_bytes: int = 4 * 1024 * 1024
    """Committed entries in one Ready."""
    log_cache_bytes: int = 20 * 1024 * 1024
    """Memory for entries that are applied and durable; it serves followers that lag."""

    read_retry_ticks: int = 10
    """After so long a follower repeats an unanswered ReadIndex under a new nonce."""
    max_read_rounds: int = 4
    """ReadIndex rounds under way at once; later reads wait and share the next."""
    max_pending_reads: int = 10_000

    @property
    def idle_heartbeat_ticks(self) -> int:
        """Between the heartbeats of a leader that has had no proposal and no read for an election timeout.
        They are most of what an idle cluster costs. Three still fit into an election timeout."""
        return max(self.heartbeat_ticks, min(2 * self.heartbeat_ticks, self.election_timeout_ticks // 3))

    def __post_init__(self) -> None:
        members = (*self.voters, *self.learners)
        assert self.node_id in members, f"node {self.node_id:x} is not among the members {members}"
        assert 0 not in members, "0 is not a node id"
        assert len(set(members)) == len(members), f"a member stands twice in {members}"
        assert 0 < self.heartbeat_ticks < self.election_timeout_ticks, "heartbeats must outpace elections"
        low, high = self.fast_election_ticks
        assert 0 < low <= high < self.election_timeout_ticks, f"fast election in {low}..{high} ticks"
