"""The limits and deadlines that a node sets for its clients' requests."""

from typing import Final

from raftd.kv.limits import ADMITTED, Limits
from raftd.node.node import Node
from raftd.shared import limits
from raftd.shared.tasks.clock import current_time

POLICY_REPLICATION_S: Final = 0.5
"""How long the reply to a change of users or roles waits for followers that the quorum does not need."""


class Writes:
    def __init__(self, node: Node, election_timeout_ms: int, admitted: Limits = ADMITTED) -> None:
        self.limits = admitted
        """The limits on requests that this node admits to the log."""
        self._node = node
        self._timeout_s = limits.REQUEST_TIMEOUT_S + 2 * election_timeout_ms / 1000

    def deadline(self, deadline: float) -> float:
        """Return the effective deadline, given the caller's (on Trio's clock; infinite for none)."""
        return min(deadline - limits.DEADLINE_MARGIN_S, current_time() + self._timeout_s)

    async def await_policy_replicas(self, deadline: float) -> None:
        """On the leader: wait briefly for the followers to get the changes of users and roles so far. A
        follower that lacks those changes would enforce the old policy if it restarted alone."""
        latest = min(deadline, current_time() + POLICY_REPLICATION_S)
        await self._node.await_replicas(self._node.answered_index, latest)
