"""Sends all of a node's writes to the leader, through a pipeline on a session stream.

The stream leads to the leader's peer port or, on the leader itself, straight to its session service. Commands
that a leader leaves unanswered go to the next one with the same sequence numbers.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

import trio

from raftd import config
from raftd.node.node import Node
from raftd.peers.links import COMMANDS, PeerLinks
from raftd.serving.transport.local_stream import LocalStream
from raftd.shared import errors
from raftd.shared.limits import RAISED_REQUEST_BYTES_MAX
from raftd.shared.pb.session_pb2 import Reply
from raftd.shared.session.driver import Attempt, keep_driving
from raftd.shared.session.limits import SERVER_LIMITS
from raftd.shared.session.pipeline import DriveResult, Pipeline, ReplyGate
from raftd.shared.transport.call import Call
from raftd.shared.transport.method import Method

OWN_SESSIONS: Final = "raftd-own-sessions"
"""Metadata key on the stream of a member's own sessions, as opposed to one that it relays for a client."""


class _ApplyGate(ReplyGate):
    """A follower acknowledges a write only when it has applied it, so that all its later replies reflect the
    write. The leader sends the entry before the reply, so the gate holds a reply only at a member that is
    behind."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def admits(self, reply: Reply) -> bool:
        return self._node.apply_through(reply.commit_index, reply.commit_term)

    async def wait(self, reply: Reply) -> None:
        await self._node.await_applied(reply.commit_index, reply.commit_term)


class LeaderLink:
    """A node's stream of writes to the leader. `pipeline` accepts commands at any time, and `run` sends them.
    `serve_here` serves the stream while this node leads."""

    def __init__(
        self,
        node: Node,
        links: PeerLinks,
        serve_here: Callable[[Call], Awaitable[None]],
        metadata: dict[str, str],
    ) -> None:
        limits = replace(SERVER_LIMITS, request_bytes_max=RAISED_REQUEST_BYTES_MAX)
        self.pipeline = Pipeline(limits, network_s=lambda: _network_s(node, links), gate=_ApplyGate(node))
        self._node = node
        self._links = links
        self._serve_here = serve_here
        self._metadata = metadata
        self._tasks: trio.Nursery
        self._tried = node.soft_state
        """The leader and term for which the current stream was opened. Cancelling `_attempt` ends it."""
        self._attempt = trio.CancelScope()

    async def run(self) -> None:
        """Send the writes to whichever node leads, until cancelled."""
        self._node.health.forwarding.append(self.pipeline)
        try:
            async with trio.open_nursery() as self._tasks:
                self._tasks.start_soon(self.pipeline.run)
                self._tasks.start_soon(keep_driving, self.pipeline, self)
                while True:
                    await self._node.wait_change()
                    if not self._is_current():
                        self._attempt.cancel()
        finally:
            self._node.health.forwarding.remove(self.pipeline)

    def _is_current(self) -> bool:
        """True if the current stream is still the one to use."""
        state, tried = self._node.soft_state, self._tried
        if state.leader is None:
            return len(self.pipeline) > 0  # the old leader alone may know a command's outcome
        return (state.leader, state.term) == (tried.leader, tried.term)

    async def next_attempt(self) -> Attempt:
        """Wait until a write is pending, and return a stream to the leader. Raises Status if there is
        none."""
        await self.pipeline.wait_for_work()
        self._tried, self._attempt = self._node.soft_state, trio.CancelScope()
        if (leader := self._tried.leader) is None:
            raise errors.NO_LEADER.status()
        if leader != self._node.node_id:
            return Attempt(self._links.commands(leader, self._metadata), self._attempt)
        method = Method.of(COMMANDS, raw=False)
        stream = LocalStream(method, self._serve_here, self._tasks, tuple(self._metadata.items()))
        return Attempt(stream, self._attempt)

    async def on_attempt_ended(self, result: DriveResult) -> bool:
        # Pause before trying the same leader again.
        if self._node.soft_state == self._tried:
            with trio.move_on_after(config.READ_RETRY_S):
                await self._node.wait_change()
        return True


def _network_s(node: Node, links: PeerLinks) -> float:
    # The leader's own round trip to a majority is not known on a follower, so assume that it equals the
    # follower's round trip to the leader.
    hops = 1 if node.is_leader else 2
    return hops * links.quorum_round_trip_s(node.soft_state.leader, node.voters)
