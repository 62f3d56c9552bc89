"""A node's side of `raftd.shared.frontend.unary_writes`: all writes travel on one session stream.

The stream leads to the leader's peer port or, on the leader itself, straight to its session service.
"""

from dataclasses import replace
from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.duties.quota import WRITE_OVERHEAD_BYTES
from raftd.node.node import Node
from raftd.peers.links import COMMANDS, PeerLinks
from raftd.services.request_decoding import assign_lease_id, check_command, has_new_data
from raftd.services.response_header import Headers
from raftd.services.session_stream import SessionStreams
from raftd.services.writes import Writes
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.frontend.parsing import off_trio_if_large
from raftd.shared.frontend.unary_writes import UnaryWrites
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX, RAISED_REQUEST_BYTES_MAX, REQUEST_BYTES_MAX
from raftd.shared.pb.session_pb2 import Reply
from raftd.shared.session.driver import Attempt, keep_driving
from raftd.shared.session.fast_codec import revision_of
from raftd.shared.session.limits import SERVER_LIMITS
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.session.pipeline import DriveResult, Pipeline, ReplyGate
from raftd.shared.transport.call import Call
from raftd.shared.transport.local_stream import LocalStream
from raftd.shared.transport.method import Method

_LEADER_TOO_OLD: Final = errors.Error(errors.UNAVAILABLE, "raftd: the leader's release takes no sessions")
"""Ends the writes in the pipeline when the leader turns out to lack `Peer.Commands`. No client sees it."""


class _CommitGate(ReplyGate):
    """A follower acknowledges a write only when it can also serve it, even if the quorum is lost right then.
    The entry has left the leader before the reply, so this rarely waits."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def admits(self, reply: Reply) -> bool:
        return self._node.learn_commit(reply.commit_index, reply.commit_term)

    async def wait(self, reply: Reply) -> None:
        await self._node.await_commit(reply.commit_index, reply.commit_term)


class SessionWrites(UnaryWrites):
    """Executes clients' writes exactly once, on leaders and followers alike. While a member runs a release
    without `Peer.Commands`, they go through `writes` instead. `run` must be running."""

    def __init__(
        self, node: Node, links: PeerLinks, writes: Writes, streams: SessionStreams, headers: Headers
    ) -> None:
        limits = replace(SERVER_LIMITS, request_bytes_max=RAISED_REQUEST_BYTES_MAX)
        super().__init__(Pipeline(limits, network_s=lambda: _network_s(node, links), gate=_CommitGate(node)))
        self._node = node
        self._links = links
        self._writes = writes
        self._streams = streams
        self._headers = headers
        self._tasks: trio.Nursery
        self._tried = node.soft_state
        """The leader and term for which the current stream was opened. Cancelling `_attempt` ends it."""
        self._attempt = trio.CancelScope()
        self.revision = 0
        """The highest revision returned for a write through this node."""

    def write(self, kind: Kind, request: bytes, call: Call) -> None:
        """Execute a write, and finish its call. Raises Status.

        Normally the write goes straight into its user's session, and only the leader validates it. This node
        validates it first, on a task, if there is no leader, so that an invalid write need not wait for one,
        or if the write may exceed this node's own limits, which can differ from the leader's.
        """
        if not self._links.all_take_commands:
            call.spawn(partial(self._write_for_old_members, kind, request, call))
        elif self._node.has_leader and len(request) <= REQUEST_BYTES_MAX and self._may_fit(request):
            self.add(kind, request, call)
        else:
            call.spawn(partial(self._validate, kind, request), lambda _: self.add(kind, request, call))

    def count_replies(self) -> int | None:
        """See `raftd.duties.path_check.Forwarder`."""
        return self._pipeline.replies_served if len(self._pipeline) else None

    async def write_without_session(self, kind: Kind, request: bytes, deadline: float, user: str) -> bytes:
        """Execute a valid write in its logged form, and return its reply. Raises Status with an outcome."""
        result = await self._writes.execute(kind, request, self._writes.deadline(deadline), user)
        if result.code != errors.OK:
            raise Status(result.code, result.text, Outcome.NOT_DONE)
        return bytes(self._complete_reply(result.body, ""))

    async def _validate(self, kind: Kind, request: bytes) -> None:
        try:
            await off_trio_if_large((request,), check_command, kind, request, self._writes.limits)
        except Status as refused:
            raise Status(refused.code, refused.text, Outcome.NOT_DONE) from None
        quota = self._streams.quota
        if quota is None or self._may_fit(request):
            return
        is_new = await off_trio_if_large((request,), has_new_data, kind, request)
        if is_new and not all(await quota.admit([WRITE_OVERHEAD_BYTES + len(request)])):
            raise errors.NO_SPACE.not_done()

    def _may_fit(self, request: bytes) -> bool:
        """False if a write exceeds a follower's quota, which may be lower than the one that the leader
        enforces."""
        quota = self._streams.quota
        return quota is None or len(request) <= quota.left_bytes or self._node.is_leader

    async def _write_for_old_members(self, kind: Kind, request: bytes, call: Call) -> bytes:
        await self._validate(kind, request)
        return await self.write_without_session(
            kind, assign_lease_id(kind, request), call.deadline, call.user
        )

    def _on_failed(self, kind: Kind, request: bytes, call: Call, result: Result) -> None:
        if not _LEADER_TOO_OLD.matches(result):
            super()._on_failed(kind, request, call, result)
        elif result.outcome == Outcome.NOT_DONE:
            call.spawn(partial(self._write_for_old_members, kind, request, call))
        else:  # an earlier leader may have executed it, and a write without a session could repeat that
            call.finish(errors.LEADER_CHANGED.unknown())

    def _deadline(self, deadline: float) -> float:
        return self._writes.deadline(deadline)

    def _timeout_error(self) -> errors.Error:
        return errors.TIMEOUT if self._node.has_leader else errors.NO_LEADER

    def _complete_reply(self, body: bytes, peer: str) -> Serialized:
        self.revision = max(self.revision, revision_of(body))
        return self._headers.complete_any(body if len(body) <= LARGE_MESSAGE_BYTES_MAX else Chunks([body]))

    async def run(self) -> None:
        """Send the writes to whichever node leads, until cancelled."""
        async with trio.open_nursery() as self._tasks:
            self._tasks.start_soon(self._pipeline.run)
            self._tasks.start_soon(keep_driving, self._pipeline, self)
            while True:
                await self._node.wait_change()
                if not self._is_current():
                    self._attempt.cancel()

    def _is_current(self) -> bool:
        """True if the current stream is still the one to use."""
        state, tried = self._node.soft_state, self._tried
        if state.leader is None:
            return len(self._pipeline) > 0  # the old leader alone may know a command's outcome
        return (state.leader, state.term) == (tried.leader, tried.term)

    async def next_attempt(self) -> Attempt:
        """Wait until a write is pending, and return a stream to the leader. Raises Status if there is
        none."""
        await self._pipeline.wait_for_work()
        self._tried, self._attempt = self._node.soft_state, trio.CancelScope()
        if (leader := self._tried.leader) is None:
            raise errors.NO_LEADER.status()
        if leader != self._node.node_id:
            return Attempt(self._links.commands(leader), self._attempt)
        method = Method.of(COMMANDS, raw=False)
        return Attempt(LocalStream(method, self._streams.member_stream, self._tasks), self._attempt)

    async def on_attempt_ended(self, result: DriveResult) -> bool:
        if result.error is not None and result.error.code == errors.UNIMPLEMENTED:
            self._pipeline.end_all(*_LEADER_TOO_OLD)
        if self._node.soft_state == self._tried:
            with trio.move_on_after(config.READ_RETRY_S):
                await self._node.wait_change()
        return True


def _network_s(node: Node, links: PeerLinks) -> float:
    # The leader's own round trip to a majority is not known on a follower, so assume the same again.
    hops = 1 if node.is_leader else 2
    return hops * links.quorum_round_trip_s(node.soft_state.leader, node.voters)
