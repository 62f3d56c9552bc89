"""Multiplexes all clients' keepalives onto one stream to the leader, and reopens it when the leader changes.

Keepalives are idempotent, so unsent keepalives for the same lease are coalesced into one request.
`raftd.serving.frontend.keepalive_stream` serves the clients' streams.
"""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import NodeLink
from proxyd.cluster.permanent_errors import Refused, ignore, is_permanent
from proxyd.routing.failover import pause
from proxyd.routing.unary_calls import Nodes
from raftd.serving.admission.shares import has_share, limit_reached
from raftd.serving.frontend.backend import OnRenewed
from raftd.shared import errors
from raftd.shared.budgets import OPERATIONS
from raftd.shared.errors import Status
from raftd.shared.metadata import TAKES_PENDING
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from raftd.shared.transport.call import Call
from raftd.shared.transport.stream import MessageStream, StreamEnded

KEEP_ALIVE = rpc_pb2.DESCRIPTOR.services_by_name["Lease"].methods_by_name["LeaseKeepAlive"]
KEEPALIVES_PER_SEND: Final = 1024
KEEPALIVES_IN_FLIGHT_MAX: Final = OPERATIONS


class _Waiter:
    """A call that waits until all its renewals are answered."""

    def __init__(self, call: Call, count: int, done: OnRenewed) -> None:
        self.call = call
        self._replies: list[LeaseKeepAliveResponse | Status | None] = [None] * count
        self._unanswered = count
        self._done = done

    def on_answered(self, position: int, reply: LeaseKeepAliveResponse | Status) -> None:
        """Record the reply for one lease. Once all have arrived, pass on those that precede the first
        failure. The call itself fails only if its first lease has failed."""
        self._replies[position] = reply
        self._unanswered -= 1
        if self._unanswered:
            return
        responses: list[LeaseKeepAliveResponse] = []
        for answer in self._replies:
            if isinstance(answer, LeaseKeepAliveResponse):
                responses.append(answer)
                continue
            if isinstance(answer, Status) and not responses:
                self.call.end(answer.with_outcome(None))
                return
            break
        self._done(responses)


class _Renewal:
    """One keepalive request for a lease, shared by everyone who asked before it was sent."""

    def __init__(self) -> None:
        self.waiters: deque[tuple[_Waiter, int]] = deque()
        """Each waiter, with the position of this lease in the waiter's request."""

    def is_wanted(self) -> bool:
        """Drop the oldest waiters if they have given up, and return True if any is left."""
        while self.waiters and self.waiters[0][0].call.is_finished:
            self.waiters.popleft()
        return bool(self.waiters)

    def settle(self, reply: LeaseKeepAliveResponse | Status) -> None:
        for waiter, position in self.waiters:
            try:
                waiter.on_answered(position, reply)
            except Exception as error:
                waiter.call.fail(error)


class KeepAlives:
    """Sends one user's keepalives to the leader. Invariant: an unanswered renewal is in `_unsent` or `_sent`,
    keyed by its lease id."""

    def __init__(self, table: LeaderTable, nodes: Nodes, refused: Refused = ignore) -> None:
        self._refused = refused
        self._table = table
        self._nodes = nodes
        self._unsent: dict[int, _Renewal] = {}
        self._sent: dict[int, _Renewal] = {}
        self._work = trio.Event()

    def renew(self, leases: Sequence[int], call: Call, done: OnRenewed) -> None:
        """See `Backend.renew`. Raises Status if too much is pending."""
        waiter = _Waiter(call, len(leases), done)
        for position, lease in enumerate(leases):
            self._renewal(lease, len(leases)).waiters.append((waiter, position))

    def _renewal(self, lease: int, batch: int) -> _Renewal:
        """Return the unsent renewal of a lease, creating it if necessary. Raises Status if too many are
        pending. A caller with a large `batch` of leases is refused first."""
        renewal = self._unsent.get(lease)
        if renewal is None or not renewal.is_wanted():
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
            if not (links and await self._serve_on_stream(links[0])):
                await pause(self._table)

    async def _serve_on_stream(self, link: NodeLink) -> bool:
        """Serve renewals on one stream until it ends or the leader changes. Return True if the stream ended
        because the node refused one lease; the other renewals can then be resent immediately."""
        may_resend_at_once = False
        with self._table.as_long_as(lambda: self._table.write_address() in (None, link.address)):
            async with trio.open_nursery() as nursery:
                try:
                    async with link.stream(KEEP_ALIVE, metadata={TAKES_PENDING: "true"}) as stream:
                        nursery.start_soon(self._send, stream)
                        await self._receive(stream)
                except Status as status:
                    may_resend_at_once = is_permanent(status) and self._answer_refused(status)
                except StreamEnded, OSError:
                    pass  # the renewals go to the next leader
                nursery.cancel_scope.cancel()
        # The stream has ended, so its unanswered renewals must be sent again on the next one.
        sent, self._sent = self._sent, {}
        for lease, renewal in sent.items():
            if lease in self._unsent:
                renewal.waiters += self._unsent[lease].waiters
            self._unsent[lease] = renewal
        return may_resend_at_once

    def _answer_refused(self, status: Status) -> bool:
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
                # A renewal in flight may predate a new request, so the new request waits for it, and is sent
                # separately.
                leases = [lease for lease in self._unsent if lease not in self._sent]
                if not leases:
                    await self._work.wait()
                    continue
                requests: list[LeaseKeepAliveRequest] = []
                for lease in leases[:KEEPALIVES_PER_SEND]:
                    renewal = self._unsent.pop(lease)
                    if renewal.is_wanted():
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
