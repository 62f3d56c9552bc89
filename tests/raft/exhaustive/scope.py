"""The bounds within which a search is exhaustive."""

from dataclasses import dataclass
from typing import ClassVar

from raftd.core.config import RaftConfig
from raftd.core.raft import Raft
from raftd.core.ready import Role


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
        return max((term for log in self.logs for term in log), default=0)

    def config(self, node_id: int) -> RaftConfig:
        return RaftConfig(node_id=node_id, voters=self.voters, fast_election_ticks=(1, 1), **self.TICKS)

    def allows_campaign(self, core: Raft) -> bool:
        """True if the next election is within the scope."""
        return core.role is Role.LEADER or core.term < self.first_term + self.terms
