"""The bounds within which a search is exhaustive."""

from dataclasses import dataclass
from typing import ClassVar

from raftd.core.config import RaftConfig
from raftd.core.members import Members
from raftd.core.raft import Raft
from raftd.core.ready import Role
from tests.raft.simulation.members import read_members


@dataclass(frozen=True, slots=True)
class Scope:
    """Nodes crash, and messages are lost, repeated and reordered, without a bound."""

    nodes: int = 3
    terms: int = 1
    """No node campaigns for a later term."""
    entries: int = 1
    """A leader takes a proposal while its log has fewer; the entries that open a term are not counted."""
    rounds: int = 1
    """Heartbeats that a leader sends to all within its term. The first opens the term; a leader hears that it
    has lost the others with the third."""
    slow_disks: bool = False
    """The end of each write is a step of its own, and a crash loses what was not written. Otherwise each
    write ends in the step that asks for it."""
    logs: tuple[tuple[int, ...], ...] = ()
    """The terms of the entries that each disk has at the start; empty logs unless given."""
    is_led: bool = False
    """The search begins when n1 leads and all members have its first entry. That term is not counted. Later
    leaders only open their terms: they take no proposals, and send one round."""
    candidates: tuple[int, ...] | None = None
    """The nodes whose election timers expire; by default all. The others forget a leader by restarting."""
    readers: tuple[int, ...] = ()
    """Each of these nodes gets one read, from a client that may have seen any acknowledged write."""
    learns_commits: bool = False
    """Any follower may hear of any commit beside the protocol, as it does from a forwarded write's reply."""
    successors: tuple[int, ...] = ()
    """A leader may transfer its leadership to these nodes."""
    memberships: tuple[Members, ...] = ()
    """The members at the start, and after each change that a leader may make. By default all nodes vote."""

    TICKS: ClassVar[dict[str, int]] = {
        "election_timeout_ticks": 2,
        "heartbeat_ticks": 1,
        "append_retry_ticks": 1,
        "hung_sync_timeouts": 1,
    }
    """The shortest times that `RaftConfig` allows, so that few different ages of anything exist."""

    @property
    def voters(self) -> tuple[int, ...]:
        return tuple(range(1, self.nodes + 1))

    @property
    def first_term(self) -> int:
        """The newest term of any disk at the start."""
        return max((term for log in self.logs for term in log), default=0) + self.is_led

    def config(self, node_id: int) -> RaftConfig:
        """A node that joins later begins with the first membership that has it."""
        memberships = self.memberships or (Members(self.voters),)
        voters, learners = next(it for it in memberships if node_id in (*it.voters, *it.learners))
        return RaftConfig(
            node_id,
            voters,
            learners=learners,
            read_members=read_members,
            fast_election_ticks=(1, 1),
            max_pending_reads=1,
            **self.TICKS,
        )

    def is_later_leader(self, core: Raft) -> bool:
        return self.is_led and core.role is Role.LEADER and core.term > self.first_term

    def allows_next_term(self, core: Raft) -> bool:
        return core.term < self.first_term + self.terms

    def allows_campaign(self, core: Raft) -> bool:
        """True if the next election is within the scope."""
        is_candidate = self.candidates is None or core.node_id in self.candidates
        is_first_leader = core.node_id == 1 and core.term < self.first_term
        return core.role is Role.LEADER or is_first_leader or (is_candidate and self.allows_next_term(core))
