"""Passes the commands of one session stream on to the leader, for a proxy or client that cannot reach it.

The commands keep their sessions and numbers, and the relay stores and retries nothing. When its stream to the
leader ends, the client is told `not_leader`, and sends its pending commands again, here or elsewhere.
"""

from collections.abc import Callable
from contextlib import suppress

import trio

from raftd.duties.path_check import PathCheck
from raftd.node.node import Node
from raftd.peers.links import PeerLinks
from raftd.shared.errors import Status
from raftd.shared.pb.session_pb2 import Reply
from raftd.shared.session.messages import Batch, encode_request
from raftd.shared.transport.stream import MessageStream, StreamEnded


class SessionRelay:
    """`run` must be running. It passes the leader's replies to `on_reply`, which returns how many commands
    they answer, and calls `on_ended` when the pending commands will get none."""

    def __init__(self, node: Node, links: PeerLinks, paths: PathCheck) -> None:
        self._node = node
        self._links = links
        self._paths = paths
        self._sender, self._receiver = trio.open_memory_channel[tuple[Batch, str]](0)
        self._unanswered = self._replies = 0

    async def send(self, batch: Batch, user: str) -> None:
        """Wait until the stream to the leader takes a batch of this user's."""
        await self._sender.send((batch, user))

    async def run(self, on_reply: Callable[[Reply], int], on_ended: Callable[[], None]) -> None:
        """Run until cancelled."""
        forwarder = self._count_replies
        self._paths.forwarders[forwarder] = None
        try:
            while True:
                first = await self._receiver.receive()
                with suppress(Status):
                    await self._relay(first, on_reply)
                self._unanswered = 0
                on_ended()
        finally:
            del self._paths.forwarders[forwarder]

    def _count_replies(self) -> int | None:
        return self._replies if self._unanswered > 0 else None

    async def _relay(self, first: tuple[Batch, str], on_reply: Callable[[Reply], int]) -> None:
        """Use one stream until it ends, or the leader changes. Raises Status."""
        state = self._node.soft_state
        async with self._links.commands(state.leader or 0) as stream, trio.open_nursery() as tasks:
            tasks.start_soon(self._send_all, stream, first)
            tasks.start_soon(self._receive_all, stream, on_reply, tasks.cancel_scope)
            while self._node.soft_state == state:
                await self._node.wait_change()
            tasks.cancel_scope.cancel()

    async def _send_all(self, stream: MessageStream, first: tuple[Batch, str]) -> None:
        batch, user = first
        with suppress(Status, StreamEnded):  # the receiving task gets the same error
            while True:
                request = encode_request([batch])
                request.users.append(user)
                self._unanswered += len(batch.kinds)
                await stream.send(request)
                batch, user = await self._receiver.receive()

    async def _receive_all(
        self, stream: MessageStream, on_reply: Callable[[Reply], int], scope: trio.CancelScope
    ) -> None:
        with suppress(Status, StreamEnded):
            while not scope.cancel_called:
                for reply in await stream.receive_all():
                    await self._node.await_commit(reply.commit_index, reply.commit_term)
                    self._replies += 1
                    self._unanswered -= on_reply(reply)
                    if reply.HasField("not_leader"):
                        scope.cancel()
        scope.cancel()
