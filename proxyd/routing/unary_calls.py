"""Forwards unary calls that a node answers for the whole cluster: chooses the node, bounds the wait, and
fails over."""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

import trio
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from clientctl.errors import never_sent
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import MOVED, HasLinks, NodeLink
from proxyd.cluster.node_selection import NodeSelector
from proxyd.cluster.node_view import NodeView
from proxyd.routing.deadlines import timeout_error, waiting_deadline
from proxyd.routing.failover import pause, with_failover
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.tasks.clock import current_time
from raftd.shared.tls.identity import forwarded
from raftd.shared.transport.call import Call
from raftd.shared.transport.stream import MessageStream

_Order = Callable[[], list[NodeView]]
_RETRYABLE = (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED)


class Nodes:
    """Calls nodes on behalf of service handlers. Requests and replies are serialized, and all methods raise
    Status. With `forwards`, nodes are sent the caller's identity."""

    def __init__(self, table: LeaderTable, endpoints: HasLinks, *, forwards: bool = False) -> None:
        self._table = table
        self._endpoints = endpoints
        self._selector = NodeSelector(table, endpoints.links)
        self._forwards = forwards

    async def ask_leader(self, method: MethodDescriptor, request: bytes, call: Call) -> bytes:
        """Make an idempotent call to the leader. Without a leader any node answers, with etcd's error for a
        missing leader."""
        return await self.ask_any(method, request, call, order=self._leader_first)

    async def ask_any(
        self, method: MethodDescriptor, request: bytes, call: Call, order: _Order | None = None
    ) -> bytes:
        """Make a call that any node can answer, preferring healthy ones."""
        return await self.ask_as(method, request, self.on_behalf_of(call), call.deadline, order)

    async def ask_as(
        self,
        method: MethodDescriptor,
        request: bytes,
        metadata: Mapping[str, str] | None,
        deadline: float,
        order: _Order | None = None,
    ) -> bytes:
        """Return the first answer from the nodes in `order`, by default the best first, failing over until
        the deadline."""
        deadline = waiting_deadline(self._table, deadline)

        async def attempt(view: NodeView) -> bytes:
            link = self._endpoints.links[view.address]
            # A lost node's connection stays open so that its writes can finish. This call is idempotent, so
            # it does not wait for the lost node, and is retried at another node.
            with self._table.as_long_as(lambda: view.live or not self._table.live_nodes()):
                reply: bytes = await link.unary(method, request, deadline, metadata)
                return reply
            raise MOVED.status()

        with trio.move_on_at(deadline):
            return await with_failover(
                self._table, order or self._selector.in_turn, attempt, deadline, _RETRYABLE
            )
        raise timeout_error(self._table).not_done()

    async def call_leader(
        self, method: MethodDescriptor, request: bytes, call: Call, *, again: bool
    ) -> bytes:
        """Make a call to the leader that only the caller's deadline limits. With `again`, the call is retried
        at the next leader; otherwise a lost connection is reported to the caller."""
        while True:
            link = await self.leader_link(call)
            try:
                reply: bytes = await link.unary(method, request, call.deadline, self.on_behalf_of(call))
            except Status as status:
                if status.code != errors.UNAVAILABLE or not (again or never_sent(status)):
                    raise
            else:
                return reply
            await pause(self._table)

    @asynccontextmanager
    async def stream_of_any(
        self, method: MethodDescriptor, request: Message, call: Call
    ) -> AsyncIterator[MessageStream]:
        """Open a stream to a healthy node, waiting for one if necessary."""
        deadline = waiting_deadline(self._table, call.deadline)
        while not (links := self._links(self._selector.in_turn())):
            if current_time() >= deadline:
                raise timeout_error(self._table).status()
            await pause(self._table)
        async with links[0].stream(method, request, metadata=self.on_behalf_of(call)) as stream:
            yield stream

    async def leader_link(self, call: Call) -> NodeLink:
        """Return the link to the leader, waiting for one if necessary. Raises Status on timeout."""
        with trio.move_on_at(waiting_deadline(self._table, call.deadline)):
            while True:
                for link in self.links_to_leader():
                    if link.is_connected:
                        return link
                await pause(self._table)
        raise timeout_error(self._table).not_done()

    def on_behalf_of(self, call: Call) -> Mapping[str, str] | None:
        """Return the metadata that identifies the caller to the node."""
        return forwarded(call.identity) if self._forwards else None

    def links_to_leader(self) -> list[NodeLink]:
        """Return the link to the leader, or to the follower that relays to the leader, if there is one."""
        return [] if self._table.leader is None else self._links(self._leader_first())

    def _links(self, views: list[NodeView]) -> list[NodeLink]:
        links = self._endpoints.links
        return [links[view.address] for view in views if view.address in links]

    def _leader_first(self) -> list[NodeView]:
        leader = self._table.leader
        nodes = [view for view in self._table.live_nodes() if view.address in self._endpoints.links]
        if leader is None:
            return nodes
        address = self._table.write_address()
        if address != self._table.leader_address():
            return [view for view in nodes if view.address == address]
        # While the leader can be reached, ask only that node: another node's answer may be older.
        return [view for view in nodes if view.member_id == leader.member_id]
