"""Multiplexes all clients' keepalives onto one stream to the leader, and reopens it when the leader changes.

Keepalives are idempotent, so unsent ones for the same lease are coalesced into one request.
`raftd.shared.frontend.lease` serves the clients' streams.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import NodeLink
from proxyd.cluster.permanent_errors import Refused, ignore, is_permanent
from proxyd.routing.deadlines import timeout_error
from proxyd.routing.failover import pause
from proxyd.routing.unary_calls import Nodes
from raftd.shared import errors
from raftd.shared.admission.shares import has_share, limit_reached
from raftd.shared.budgets import OPERATIONS
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from raftd.shared.transport.stream import MessageStream, StreamEnded

KEEP_ALIVE = rpc_pb2.DESCRIPTOR.services_by_name["Lease"].methods_by_name["LeaseKeepAlive"]
KEEPALIVES_PER_SEND: Final = 1024
KEEPALIVES_IN_FLIGHT_MAX: Final = OPERATIONS


class _Waiter:
    """A task that waits until all its renewals are answered."""

    __slots__ = ("_answered", "_left")

    def __init__(self, renewals: int) -> None:
        self._left = renewals
        self._answered = trio.Event()

    async def wait(self) -> None:
        await self._answered.wait()

    def on_answered(self) -> None:
        self._left -= 1
        if not self._left:
            self._answered.set()


class _Renewal:
    """One keepalive request for a lease, shared by everyone who asked before it was sent. `waiting` counts
    those who have not given up."""

    __slots__ = ("_earlier", "_waiters", "reply", "waiting")

    def __init__(self) -> None:
        self.waiting = 0
        self.reply: LeaseKeepAliveResponse | Status | None = None
        self._waiters: list[_Waiter] = []
        self._earlier: _Renewal | None = None

    def add(self, waiter: _Waiter) -> None:
        self.waiting += 1
        self._waiters.append(waiter)

    def settle(self, reply: LeaseKeepAliveResponse | Status) -> None:
        self.reply = reply
        for waiter in self._waiters:
            waiter.on_answered()
        if self._earlier is not None:
            self._earlier.settle(reply)

    def absorb(self, earlier: "_Renewal") -> None:
        """Also answer an earlier renewal of the same lease, whose stream ended before the reply."""
        self.waiting += earlier.waiting
        self._earlier = earlier


class KeepAlives:
    """Invariant: an unanswered renewal is in `_unsent` or `_sent`, keyed by its lease id."""

    def __init__(self, table: LeaderTable, nodes: Nodes, refused: Refused = ignore) -> None:
        self._refused = refused
        self._table = table
        self._nodes = nodes
        self._unsent: dict[int, _Renewal] = {}
        self._sent: dict[int, _Renewal] = {}
        self._work = trio.Event()

    async def renew(self, leases: Sequence[int], deadline: float) -> list[LeaseKeepAliveResponse]:
        """Return the leader's reply for each lease, up to the first refused one. Raises Status if the very
        first is refused, on timeout, or if too much is pending. `deadline` is finite, on Trio's clock."""
        waiter = _Waiter(len(leases))
        renewals: list[_Renewal] = []
        try:
            for lease in leases:
                renewal = self._renewal(lease, len(leases))
                renewal.add(waiter)
                renewals.append(renewal)
            with trio.move_on_at(deadline):
                await waiter.wait()
        finally:
            for renewal in renewals:
                renewal.waiting -= 1
        replies: list[LeaseKeepAliveResponse] = []
        for renewal in renewals:
            reply = renewal.reply
            if reply is None:
                raise timeout_error(self._table).status()
            if isinstance(reply, Status):
                if replies:
                    break
                raise Status(reply.code, reply.text)
            replies.append(reply)
        return replies

    def _renewal(self, lease: int, batch: int) -> _Renewal:
        """Return the unsent renewal of a lease, creating it if necessary. Raises Status if too much is
        pending, first for the streams that send a large `batch`."""
        renewal = self._unsent.get(lease)
        if renewal is None:
            if not has_share(batch, len(self._unsent) + len(self._sent), KEEPALIVES_IN_FLIGHT_MAX):
                raise limit_reached(f"{KEEPALIVES_IN_FLIGHT_MAX} keepalives in flight")
            renewal = self._unsent[lease] = _Renewal()
            self._work.set()
        return renewal

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            while not self._unsent:
                self._work = trio.Event()
                await self._work.wait()
            links = self._nodes.links_to_leader()
            if not (links and await self._follow(links[0])):
                await pause(self._table)

    async def _follow(self, link: NodeLink) -> bool:
        """Serve renewals on one stream until it ends or the leader changes. Return True if the stream ended
        because the node refused one lease; the other renewals can then be resent immediately."""
        is_answered = False
        with self._table.as_long_as(lambda: self._table.leader_address() in (None, link.address)):
            async with trio.open_nursery() as nursery:
                try:
                    async with link.stream(KEEP_ALIVE) as stream:
                        nursery.start_soon(self._send, stream)
                        await self._receive(stream)
                except Status as status:
                    is_answered = is_permanent(status) and self._take_refusal(status)
                except (StreamEnded, OSError):
                    pass  # the renewals go to the next leader
                nursery.cancel_scope.cancel()
        sent, self._sent = self._sent, {}
        for lease, renewal in sent.items():
            if lease in self._unsent:
                self._unsent[lease].absorb(renewal)
            else:
                self._unsent[lease] = renewal
        return is_answered

    def _take_refusal(self, status: Status) -> bool:
        """Answer the renewals that a refusal applies to. Return False if there are none."""
        if errors.PERMISSION_DENIED_ERROR.matches(status) and self._sent:
            # Nodes answer in order, so the oldest unanswered lease is the one that the user may not renew.
            renewals = [self._sent.pop(next(iter(self._sent)))]
        else:
            self._refused(status)
            renewals = [*self._sent.values(), *self._unsent.values()]
            self._sent, self._unsent = {}, {}
        for renewal in renewals:
            renewal.settle(status)
        return bool(renewals)

    async def _send(self, stream: MessageStream) -> None:
        # If the stream fails here, the receiving task gets the same error.
        with suppress(StreamEnded, Status):
            while True:
                self._work = trio.Event()
                # A renewal in flight may predate a new request, so that one waits and is sent separately.
                leases = [lease for lease in self._unsent if lease not in self._sent]
                if not leases:
                    await self._work.wait()
                    continue
                requests: list[LeaseKeepAliveRequest] = []
                for lease in leases[:KEEPALIVES_PER_SEND]:
                    renewal = self._unsent.pop(lease)
                    if renewal.waiting > 0:  # otherwise everyone has given up
                        self._sent[lease] = renewal
                        requests.append(LeaseKeepAliveRequest(ID=lease))
                if requests:
                    await stream.send_all(requests)

    async def _receive(self, stream: MessageStream) -> None:
        while True:
            replies: list[LeaseKeepAliveResponse] = await stream.receive_all()
            for reply in replies:
                renewal = self._sent.pop(reply.ID, None)
                if renewal is not None:
                    renewal.settle(reply)
            self._work.set()
