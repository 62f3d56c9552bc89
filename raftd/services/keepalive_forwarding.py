"""Batches the keepalives and TTL queries of all this node's streams, and forwards them to the leader.

While one batch is in flight the next one fills, so any number of clients costs only a few peer calls. A batch
travels at most one hop. Without a leader it is retried until its callers' deadlines, which is safe because
renewing a lease twice is harmless.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import trio

from raftd.duties.leases import Leases
from raftd.node.node import Node
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.admission.shares import has_share, limit_reached
from raftd.shared.budgets import OPERATIONS
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, COMMANDS_AT_ONCE, POLL_S
from raftd.shared.pb import peer_pb2
from raftd.shared.tasks.future import Future

KEEPALIVES_IN_FLIGHT_MAX: Final = OPERATIONS


@dataclass(slots=True, eq=False)
class _Pending:
    ids: Sequence[int]
    deadline: float
    answer: Future[list[int] | Exception] = field(default_factory=Future)


class KeepAliveForwarder:
    """Forwards either renewals or TTL queries, depending on `renew`. The node runs `run`; any task may call
    `ask`."""

    def __init__(self, node: Node, links: PeerLinks, leases: Leases, *, renew: bool) -> None:
        self._node = node
        self._links = links
        self._leases = leases
        self._renew = renew
        self._waiting: deque[_Pending] = deque()
        self._pending = 0
        self._arrival = trio.lowlevel.ParkingLot()

    async def ask(self, ids: Sequence[int], deadline: float) -> list[int]:
        """Return the result of `Leases.times` for these ids. Raises the same errors, and Status at the
        deadline."""
        assert len(ids) <= COMMANDS_AT_ONCE, len(ids)
        # A stream has one batch in flight, so a flood comes in large ones.
        if not has_share(len(ids), self._pending + len(ids) - 1, KEEPALIVES_IN_FLIGHT_MAX):
            raise limit_reached(f"{KEEPALIVES_IN_FLIGHT_MAX} keepalives in flight")
        pending = _Pending(ids, deadline)
        self._pending += len(ids)
        self._waiting.append(pending)
        self._arrival.unpark()
        try:
            times = await pending.answer.wait(deadline)
        finally:
            self._pending -= len(ids)
            if pending.answer.value is None and pending in self._waiting:
                self._waiting.remove(pending)
        if times is None:
            raise (errors.NO_LEADER if self._node.soft_state.leader is None else errors.TIMEOUT).status()
        if isinstance(times, Exception):
            raise times
        return times

    async def run(self) -> None:
        while True:
            while not self._waiting:
                await self._arrival.park()
            batch = self._next_batch()
            try:
                answers = await self._exchange(batch)
            except Exception as error:  # fail only this batch's callers
                for pending in batch:
                    pending.answer.set(error)
                continue
            if answers is None:
                self._waiting.extendleft(reversed(batch))
                with trio.move_on_after(POLL_S):
                    await self._node.soft_state_changed.wait()
                self._drop_expired()
                continue
            start = 0
            for pending in batch:
                pending.answer.set(answers[start : start + len(pending.ids)])
                start += len(pending.ids)

    def _next_batch(self) -> list[_Pending]:
        batch = [self._waiting.popleft()]
        size = len(batch[0].ids)
        while self._waiting and size + len(self._waiting[0].ids) <= COMMANDS_AT_ONCE:
            size += len(self._waiting[0].ids)
            batch.append(self._waiting.popleft())
        return batch

    def _drop_expired(self) -> None:
        """Drop the requests whose deadline has passed."""
        now = trio.current_time()
        self._waiting = deque([pending for pending in self._waiting if pending.deadline > now])

    async def _exchange(self, batch: Sequence[_Pending]) -> list[int] | None:
        """Return the leader's answers, or None if there is no leader or it could not answer."""
        node = self._node
        ids = [lease_id for pending in batch for lease_id in pending.ids]
        deadline = trio.current_time() + ATTEMPT_S
        try:
            if node.is_leader:
                return await self._leases.times(ids, renew=self._renew, deadline=deadline)
            leader = node.soft_state.leader
            if leader is None or leader == node.node_id:
                return None
            request = peer_pb2.LeasesRequest(ids=ids, renew=self._renew, remaining_ms=int(ATTEMPT_S * 1000))
            reply = await self._links.leases(leader, request, deadline)
        except Status:
            return None
        return None if reply.not_leader or len(reply.ttls) != len(ids) else list(reply.ttls)
