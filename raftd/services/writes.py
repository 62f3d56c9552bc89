"""Submits a command without a session to the log, either on this node or by forwarding it to the leader.

This is for changes of users and tokens, and for clients' writes beside the releases of
`raftd.services.older_members`. A forwarded command travels at most one hop, which rules out loops: a node
that is not the leader rejects it. A command is retried only if it was certainly not executed. If it may be in
some log, the caller waits until the deadline, after which the outcome is unknown.
"""

from typing import Final

import trio

from raftd import config
from raftd.kv.limits import ADMITTED, Limits
from raftd.kv.schema.log_entry import Group, Kind, Result, single
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute, refusal_status
from raftd.peers.links import PeerLinks
from raftd.services.request_decoding import has_new_data
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.frontend.parsing import off_trio_if_large
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import peer_pb2

POLICY_REPLICATION_S: Final = 0.5
"""How long the reply to a change of users or roles waits for followers that the quorum does not need."""


class Writes:
    def __init__(
        self, node: Node, links: PeerLinks, election_timeout_ms: int, admitted: Limits = ADMITTED
    ) -> None:
        self._admitted = admitted
        self._node = node
        self._links = links
        self._timeout_s = limits.REQUEST_TIMEOUT_S + 2 * election_timeout_ms / 1000

    @property
    def limits(self) -> Limits:
        """The limits on requests that this node admits to the log. Raised limits take effect only when no
        member is left that would refuse to apply such an entry."""
        return ADMITTED if self._links.too_old_for_large_requests() else self._admitted

    def deadline(self, deadline: float) -> float:
        """Return the effective deadline, given the caller's (on Trio's clock; infinite for none)."""
        return min(deadline - limits.DEADLINE_MARGIN_S, trio.current_time() + self._timeout_s)

    async def execute(self, kind: int, request: bytes, deadline: float, user: str = "") -> Result:
        """Execute a command and return its result. Raises Status with an outcome if it was not executed, or
        may not have been."""
        while True:
            leader = await self._leader(deadline)
            if trio.current_time() >= deadline:
                raise errors.TIMEOUT.not_done()
            if self._node.is_leader:
                answer = await self.execute_here(single(kind, request), deadline, user)
            else:
                answer = await self._forward(leader, kind, request, deadline, user)
            if not isinstance(answer, Refusal):
                return answer
            if answer is Refusal.OVERLOADED:
                raise refusal_status(answer)
            with trio.move_on_after(config.READ_RETRY_S):
                await self._node.soft_state_changed.wait()

    async def execute_here(self, command: Group, deadline: float, user: str = "") -> Result | Refusal:
        """Execute a command on this node, without forwarding it. Raises Status with an outcome."""
        if self._node.gates.is_corrupt:
            raise errors.CORRUPT.not_done()
        if self._node.gates.lacks_space:
            kinds, requests = command.kinds, command.requests
            if await off_trio_if_large(requests, lambda: any(map(has_new_data, kinds, requests))):
                raise errors.NO_SPACE.not_done()
        answer = await execute(self._node, command, user, deadline)
        if Kind.AUTH in command.kinds and not isinstance(answer, Refusal):
            # A member without the entry would enforce the old policy if it restarted alone.
            latest = min(deadline, trio.current_time() + POLICY_REPLICATION_S)
            await self._node.await_replicas(self._node.answered_index, latest)
        return answer

    async def _leader(self, deadline: float) -> int:
        with trio.move_on_at(deadline):
            while (leader := self._node.soft_state.leader) is None:
                await self._node.soft_state_changed.wait()
            return leader
        raise errors.NO_LEADER.not_done()

    async def _forward(
        self, leader: int, kind: int, request: bytes, deadline: float, user: str
    ) -> Result | Refusal:
        # The leader times out slightly earlier, so that its report of the outcome still arrives in time.
        remaining_s = deadline - trio.current_time() - limits.DEADLINE_MARGIN_S
        remaining_ms = max(1, int(remaining_s * 1000))
        forwarded = peer_pb2.ForwardRequest(kind=kind, request=request, remaining_ms=remaining_ms, user=user)
        try:
            reply = await self._links.forward(leader, forwarded, deadline)
        except Status as failed:
            if failed.known_outcome == Outcome.NOT_DONE:
                return Refusal.NOT_LEADER
            raise errors.TIMEOUT_CONNECTION_LOST.unknown() from failed
        match reply.outcome:
            case peer_pb2.ForwardReply.DECIDED:
                return Result(code=reply.code, text=reply.text, body=reply.body)
            case peer_pb2.ForwardReply.NOT_LEADER:
                return Refusal.NOT_LEADER
            case peer_pb2.ForwardReply.NOT_DONE:
                raise Status(reply.code, reply.text, Outcome.NOT_DONE)
            case _:
                raise Status(reply.code, reply.text, Outcome.UNKNOWN)
