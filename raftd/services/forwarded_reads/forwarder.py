"""The asking end of `Peer.Read`: sends the leader the reads that wait, and fetches the watches' events."""

import math
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final

import trio

from raftd.node.node import Node
from raftd.node.read import AskLeader, Read
from raftd.peers.links import PeerLinks
from raftd.services.forwarded_reads.questions import ask_for_events
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import INTERVAL_S, RETRY_S
from raftd.shared.pb.peer_pb2 import ReadReply, ReadRequest
from raftd.shared.tasks.awake_clock import awake_time
from raftd.shared.transport.client.channel import Channel
from raftd.watch.publisher import Publisher

FORWARDED_READS_MAX: Final = 16
"""The calls in flight. Further reads wait for one of them to end, or for this member's own state."""


class _Refusal(Status):
    """The leader's answer for the client, as opposed to a failure to get one."""


class ReadForwarder:
    """The node runs `run`. A failure here fails no read, since each keeps waiting for this member too."""

    def __init__(self, node: Node, links: PeerLinks, publisher: Publisher) -> None:
        self._node = node
        self._links = links
        self._publisher = publisher
        self._in_flight: dict[Read[Any], trio.CancelScope] = {}
        self._work = trio.lowlevel.ParkingLot()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            while not (leader := self._leader_to_ask()):
                await self._node.wait_change()
            with suppress(Status):  # the leader's address is not known yet
                # Keepalives and writes must not wait behind a large reply.
                async with self._links.dial_separately(leader) as channel:
                    await self._forward_to(leader, partial(self._ask, leader, channel))
                continue
            await trio.sleep(RETRY_S)

    def _leader_to_ask(self) -> int:
        """Return 0 unless this member is behind, and its leader can answer for it."""
        leader = self._node.soft_state.leader or 0
        return leader if self._node.health.is_behind and self._links.serves_reads(leader) else 0

    async def _forward_to(self, leader: int, ask: AskLeader) -> None:
        reads = self._node.reads
        idle, reads.on_waiting = reads.on_waiting, self._wake
        try:
            async with trio.open_nursery() as calls:
                calls.start_soon(self._fetch_events, ask)
                while self._leader_to_ask() == leader:
                    self._update_calls(calls, ask)
                    with trio.move_on_after(RETRY_S):
                        await self._work.park()
                calls.cancel_scope.cancel()
        finally:
            reads.on_waiting = idle
            self._node.health.unanswered_since = math.inf

    def _wake(self) -> None:
        self._work.unpark()

    def _update_calls(self, calls: trio.Nursery, ask: AskLeader) -> None:
        """Cancel the calls whose reads have ended or are running here, and begin the next ones."""
        waiting = self._node.reads.waiting
        if self._node.is_standing_aside:  # Raft asks for no read index until its disk has recorded the term
            waiting = [*waiting, *self._node.reads.awaiting_index()]
        for read, scope in self._in_flight.items():
            if read not in waiting:
                scope.cancel()
        unsent = (
            read
            for read in waiting
            if read.forward and read not in self._in_flight and not read.is_abandoned and read.has_capacity()
        )
        for read in list(islice(unsent, FORWARDED_READS_MAX - len(self._in_flight))):
            self._in_flight[read] = trio.CancelScope()
            calls.start_soon(self._forward, read, ask)

    async def _forward(self, read: Read[Any], ask: AskLeader) -> None:
        async def ask_for_its_state(request: ReadRequest) -> ReadReply:
            request.needs_read_index = read not in self._node.reads.waiting
            request.min_applied_index = read.min_applied_index
            request.min_revision = read.min_revision
            return await ask(request)

        assert read.forward is not None
        try:
            with self._in_flight[read]:
                self._node.reads.settle(read, await read.forward(ask_for_its_state))
        except _Refusal as refusal:
            self._node.reads.settle(read, Status(refusal.code, refusal.text))
        except Status as failure:
            if failure.code == errors.UNAVAILABLE:
                await trio.sleep(RETRY_S)
            else:
                read.forward = None
        except ValueError:  # the client's revision does not fit into the request, and will never exist
            read.forward = None
        finally:
            del self._in_flight[read]
            self._wake()

    async def _ask(self, leader: int, channel: Channel, request: ReadRequest) -> ReadReply:
        node = self._node
        request.applied_index = node.tables.applied_index
        request.policy_revision, request.has_users = node.policy.revision, node.policy.enabled
        node.health.unanswered_since = min(node.health.unanswered_since, awake_time())
        reply = await self._links.read(leader, channel, request)
        node.health.unanswered_since = math.inf
        node.ahead.on_reported(reply.revision, reply.compacted_revision)
        if reply.code:
            raise _Refusal(reply.code, reply.text)
        return reply

    async def _fetch_events(self, ask: AskLeader) -> None:
        """Keep the watches current while this member stands aside. Their events cross its link twice, so this
        pauses for as long as it works, which leaves most of a thin link to the entries."""
        node, hub = self._node, self._publisher.hub
        while True:
            began_at = trio.current_time()
            if node.is_standing_aside and (preview := hub.next_preview(node.ahead.compacted_revision)):
                try:
                    await self._publisher.publish_preview(preview, await ask_for_events(preview, ask))
                except Status:
                    await trio.sleep(INTERVAL_S)
                    continue
            await trio.sleep(max(RETRY_S, trio.current_time() - began_at))
