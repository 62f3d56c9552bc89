"""Writes beside members of earlier releases.

Up to format level 6 they lack `Peer.Commands`. Up to the first versions of level 9, they take no changes of
users or tokens there. Such writes are forwarded one by one, without a session, so a failover can leave their
outcome unknown.
"""

from functools import partial

import trio

from raftd import config
from raftd.kv.schema.log_entry import Group, single
from raftd.node.node import Node
from raftd.node.proposals import Refusal, execute, refusal_status
from raftd.node.read import Read, read_nothing, run_read
from raftd.peers.links import PeerLinks
from raftd.services.request_decoding import (
    MEMBER_KINDS,
    assign_lease_id,
    check_command,
    has_new_data,
)
from raftd.services.session_writes import SessionWrites
from raftd.services.writes import Writes
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.frontend.parsing import off_trio_if_large
from raftd.shared.pb import peer_pb2
from raftd.shared.reasons import Reason
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.transport.call import Call


class WritesWithFallback(SessionWrites):
    def write(self, kind: Kind, request: bytes, call: Call) -> None:
        if self._links.all_take_member_kinds if kind in MEMBER_KINDS else self._links.all_take_commands:
            super().write(kind, request, call)
        else:
            call.spawn(partial(self._write_without_session, kind, request, call))

    async def _write_without_session(self, kind: Kind, request: bytes, call: Call) -> bytes:
        await self._validate(kind, request)
        result = await Forwarding(self._node, self._links, self._writes).execute(
            kind, assign_lease_id(kind, request), self._deadline(call.deadline), call.user
        )
        if result.code != errors.OK:
            raise Status(result.code, result.text, Outcome.NOT_DONE)
        # The leader's reply names no entry, so wait for all that it has committed by now.
        try:
            await run_read(
                self._node.read, Read(read_nothing, internal=True, deadline=self._deadline(call.deadline))
            )
        except Status:
            raise errors.TIMEOUT.unknown() from None
        return bytes(self._complete_reply(result.body, call.peer))

    def _on_failed(self, kind: Kind, request: bytes, call: Call, result: Result) -> None:
        if result.reason not in (Reason.LEADER_TOO_OLD, Reason.NOT_FOR_CLIENTS):
            super()._on_failed(kind, request, call, result)
        elif result.outcome == Outcome.NOT_DONE:
            call.spawn(partial(self._write_without_session, kind, request, call))
        else:
            # Even if this leader has refused it, an earlier one may have executed it.
            call.finish(errors.LEADER_CHANGED.unknown())


class Forwarding:
    """Both ends of `Peer.Forward`. A command travels at most one hop, which rules out loops, and is retried
    only if it was certainly not executed."""

    def __init__(self, node: Node, links: PeerLinks, writes: Writes) -> None:
        self._node = node
        self._links = links
        self._writes = writes

    async def serve(self, request: peer_pb2.ForwardRequest) -> peer_pb2.ForwardReply:
        """Execute a forwarded command, or reply that this node is not the leader."""
        Reply = peer_pb2.ForwardReply
        deadline = trio.current_time() + request.remaining_ms / 1000
        try:
            if request.kind not in MEMBER_KINDS:
                await off_trio_if_large(
                    (request.request,), check_command, request.kind, request.request, self._writes.limits
                )
            command = single(request.kind, request.request)
            answer = await self._execute_here(command, deadline, request.user)
        except Status as failed:
            outcome = {None: Reply.DECIDED, Outcome.NOT_DONE: Reply.NOT_DONE}.get(
                failed.known_outcome, Reply.UNKNOWN
            )
            return Reply(outcome=outcome, code=failed.code, text=failed.text)
        if answer is Refusal.OVERLOADED:
            code, text = errors.TOO_MANY_REQUESTS
            return Reply(outcome=Reply.NOT_DONE, code=code, text=text)
        if isinstance(answer, Refusal):
            return Reply(outcome=Reply.NOT_LEADER)
        return Reply(outcome=Reply.DECIDED, code=answer.code, text=answer.text, body=answer.body)

    async def execute(self, kind: int, request: bytes, deadline: float, user: str = "") -> Result:
        """Execute a command and return its result. Raises Status with an outcome if it was not executed, or
        may not have been."""
        while True:
            leader = await self._leader(deadline)
            if trio.current_time() >= deadline:
                raise errors.TIMEOUT.not_done()
            if self._node.is_leader:
                answer = await self._execute_here(single(kind, request), deadline, user)
            else:
                answer = await self._forward(leader, kind, request, deadline, user)
            if not isinstance(answer, Refusal):
                return answer
            if answer is Refusal.OVERLOADED:
                raise refusal_status(answer)
            with trio.move_on_after(config.READ_RETRY_S):
                await self._node.soft_state_changed.wait()

    async def _execute_here(self, command: Group, deadline: float, user: str = "") -> Result | Refusal:
        """Execute a command on this node, without forwarding it. Raises Status with an outcome."""
        if self._node.gates.is_corrupt:
            raise errors.CORRUPT.not_done()
        if self._node.gates.lacks_space:
            kinds, requests = command.kinds, command.requests
            if await off_trio_if_large(requests, lambda: any(map(has_new_data, kinds, requests))):
                raise errors.NO_SPACE.not_done()
        answer = await execute(self._node, command, user, deadline)
        if Kind.AUTH in command.kinds and not isinstance(answer, Refusal):
            await self._writes.await_policy_replicas(deadline)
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
