"""Brings a single write to the log: on this node, or at the leader in one hop.

A forwarded command is never sent twice and never forwarded again (hazard 88): if the node that it reaches
does not lead, it comes back. A command that is surely not done may wait for the next leader. A command that
stands in some log is waited for until the deadline, and then its outcome is unknown (hazards 82, 87). The
unary services call this module, and the peer service does for forwarded commands.
"""

import trio

from raftd import config
from raftd.kv.limits import ADMITTED, Limits
from raftd.kv.schema.log_entry import Group, Result, single
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute, refusal_status
from raftd.peers.links import PeerLinks
from raftd.services.request_decoding import adds_data
from raftd.shared import errors, limits
from raftd.shared.errors import NOT_DONE_OUTCOME, UNKNOWN_OUTCOME, Status
from raftd.shared.frontend.parsing import off_trio_if_large
from raftd.shared.pb import peer_pb2


class Writes:
    def __init__(
        self, node: Node, links: PeerLinks, election_timeout_ms: int, admitted: Limits = ADMITTED
    ) -> None:
        self._admitted = admitted
        self._node = node
        self._links = links
        self._patience_s = limits.REQUEST_TIMEOUT_S + 2 * election_timeout_ms / 1000

    @property
    def limits(self) -> Limits:
        """The bounds of requests that this node lets into the log. Raised ones wait until no member is left
        that would refuse such an entry when it applies it."""
        return ADMITTED if self._links.too_old_for_large_requests() else self._admitted

    def deadline(self, deadline: float) -> float:
        """Return when waiting must end, given the caller's deadline (Trio's clock, infinite for none)."""
        return min(deadline - limits.DEADLINE_MARGIN_S, trio.current_time() + self._patience_s)

    async def execute(self, kind: int, request: bytes, deadline: float, user: str = "") -> Result:
        """Return the result of a command. Raises Status with an outcome if it was not done, or may not have
        been."""
        while True:
            leader = await self._leader(deadline)
            if trio.current_time() >= deadline:
                raise Status(*errors.TIMEOUT, outcome=NOT_DONE_OUTCOME)
            if self._node.leads:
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
        """Execute a command on this node or not at all, for another node that has forwarded it. Raises Status
        with an outcome."""
        if self._node.is_corrupt:
            raise Status(*errors.CORRUPT, outcome=NOT_DONE_OUTCOME)
        if self._node.lacks_space:
            kinds, requests = command.kinds, command.requests
            if await off_trio_if_large(requests, lambda: any(map(adds_data, kinds, requests))):
                raise Status(*errors.NO_SPACE, outcome=NOT_DONE_OUTCOME)
        return await execute(self._node, command, user, deadline)

    async def _leader(self, deadline: float) -> int:
        with trio.move_on_at(deadline):
            while (leader := self._node.soft_state.leader) is None:
                await self._node.soft_state_changed.wait()
            return leader
        raise Status(*errors.NO_LEADER, outcome=NOT_DONE_OUTCOME)

    async def _forward(
        self, leader: int, kind: int, request: bytes, deadline: float, user: str
    ) -> Result | Refusal:
        # The leader gives up a little earlier, so that its verdict on the outcome still arrives here.
        remaining_s = deadline - trio.current_time() - limits.DEADLINE_MARGIN_S
        remaining_ms = max(1, int(remaining_s * 1000))
        forwarded = peer_pb2.ForwardRequest(kind=kind, request=request, remaining_ms=remaining_ms, user=user)
        try:
            reply = await self._links.forward(leader, forwarded, deadline)
        except Status as failed:
            if failed.outcome == NOT_DONE_OUTCOME:
                return Refusal.NOT_LEADER
            raise Status(*errors.TIMEOUT_CONNECTION_LOST, outcome=UNKNOWN_OUTCOME) from failed
        match reply.outcome:
            case peer_pb2.ForwardReply.DECIDED:
                return Result(code=reply.code, text=reply.text, body=reply.body)
            case peer_pb2.ForwardReply.NOT_LEADER:
                return Refusal.NOT_LEADER
            case peer_pb2.ForwardReply.NOT_DONE:
                raise Status(reply.code, reply.text, NOT_DONE_OUTCOME)
            case _:
                raise Status(reply.code, reply.text, UNKNOWN_OUTCOME)
