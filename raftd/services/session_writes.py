"""A node's side of `raftd.shared.frontend.unary_writes`: all writes travel on one session stream.

The stream leads to the leader's peer port or, on the leader itself, straight to its session service.
"""

from contextlib import suppress
from dataclasses import replace

import trio

from raftd import config
from raftd.node.node import Node
from raftd.peers.links import COMMANDS, PeerLinks
from raftd.services.response_header import Headers
from raftd.services.session_stream import SessionStreams
from raftd.services.writes import Writes
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.frontend.limits import WRITE_LIMITS
from raftd.shared.frontend.unary_writes import UnaryWrites
from raftd.shared.limits import RAISED_REQUEST_BYTES_MAX, REQUEST_BYTES_MAX
from raftd.shared.log import get_logger
from raftd.shared.session.fast_codec import revision_of
from raftd.shared.session.messages import Kind
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.call import Call
from raftd.shared.transport.local_stream import LocalStream
from raftd.shared.transport.service import Method

log = get_logger()


class SessionWrites(UnaryWrites):
    """Executes clients' writes exactly once, on leaders and followers alike. While a member runs a release
    without `Peer.Commands`, they go through `writes` instead. `run` must be running."""

    def __init__(
        self, node: Node, links: PeerLinks, writes: Writes, streams: SessionStreams, headers: Headers
    ) -> None:
        super().__init__(Pipeline(replace(WRITE_LIMITS, request_bytes_max=RAISED_REQUEST_BYTES_MAX)))
        self._node = node
        self._links = links
        self._writes = writes
        self._streams = streams
        self._headers = headers
        self.revision = 0
        """The highest revision returned for a write through this node."""

    def start(self, kind: Kind, request: bytes, call: Call) -> bool:
        """Start a write without a task, and leave its validation to the leader. Return False if it needs a
        task."""
        if len(request) > REQUEST_BYTES_MAX or not (self._node.has_leader and self._links.all_take_commands):
            return False
        self.add(kind, request, call)
        return True

    async def write(self, kind: Kind, request: bytes, deadline: float, user: str) -> bytes:
        """Execute a valid write in its logged form, and return its reply. Raises Status with an outcome."""
        if self._links.all_take_commands and kind is not Kind.AUTH:
            try:
                return await self.execute(kind, request, deadline, user=user)
            except Status as failed:
                if (failed.code, failed.text, failed.outcome) != (
                    *errors.LEADER_CHANGED,
                    errors.NOT_DONE_OUTCOME,
                ):
                    raise
        result = await self._writes.execute(kind, request, self._writes.deadline(deadline), user)
        if result.code != errors.OK:
            raise Status(result.code, result.text, errors.NOT_DONE_OUTCOME)
        return self._reply(result.body, "")

    def _deadline(self, deadline: float, now: float) -> float:
        return self._writes.deadline(deadline)

    def _network_s(self) -> float:
        # The leader's own round trip to a majority is not known on a follower, so assume the same again.
        node = self._node
        hops = 1 if node.leads else 2
        return hops * self._links.quorum_round_trip_s(node.soft_state.leader, node.raft.voters)

    def _timeout_error(self) -> errors.Error:
        return errors.TIMEOUT if self._node.has_leader else errors.NO_LEADER

    def _reply(self, body: bytes, peer: str) -> bytes:
        self.revision = max(self.revision, revision_of(body))
        return self._headers.complete(body)

    async def run(self) -> None:
        """Send the writes to whichever node leads, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._batch_window.run)
            nursery.start_soon(self._pipeline.run)
            while True:
                await self._pipeline.wait_for_work()
                state, changed = self._node.soft_state, self._node.soft_state_changed
                if state.leader is not None:
                    await self._send_to(state.leader, state.term)
                with trio.move_on_after(config.READ_RETRY_S):
                    await changed.wait()

    async def _send_to(self, leader: int, term: int) -> None:
        """Drive the pipeline until its stream ends or another leader is known."""

        async def stop_at_next_leader() -> None:
            while self._stays_with(leader, term):
                await self._node.wait_change()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_at_next_leader)
            if leader == self._node.raft.node_id:
                await self._drive_here(nursery)
            else:
                await self._drive_at(leader)
            nursery.cancel_scope.cancel()

    def _stays_with(self, leader: int, term: int) -> bool:
        state = self._node.soft_state
        if state.leader is None:
            return len(self._pipeline) > 0  # the old leader alone may know a command's outcome
        return (state.leader, state.term) == (leader, term)

    async def _drive_here(self, nursery: trio.Nursery) -> None:
        stream = LocalStream(Method.of(COMMANDS, raw=False), _log_failure)
        nursery.start_soon(stream.serve, self._streams.member_stream)
        try:
            await self._pipeline.drive(stream)
        finally:
            stream.close()

    async def _drive_at(self, leader: int) -> None:
        with suppress(Status):  # there is no connection; the caller retries
            async with self._links.commands(leader) as stream:
                error = (await self._pipeline.drive(stream)).error
            if error is not None and error.code == errors.UNIMPLEMENTED:
                self._pipeline.end_all(*errors.LEADER_CHANGED)  # `write` forwards those that are not done


def _log_failure(path: str, error: BaseException) -> None:
    log.error("unexpected error", method=path, exc_info=error)
