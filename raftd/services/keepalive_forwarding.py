"""Batches the keepalives and TTL queries of all this node's streams, and forwards them to the leader.

While one batch is in flight the next one fills, so any number of clients costs only a few peer calls. A batch
travels at most one hop. Without a leader it is retried until its callers' deadlines, which is safe because
renewing a lease twice is harmless.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import trio

from raftd.duties.leases import Leases
from raftd.node.node import Node
from raftd.peers.links import PeerLinks
from raftd.serving.admission.shares import has_share, limit_reached
from raftd.shared import errors
from raftd.shared.budgets import OPERATIONS
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, COMMANDS_AT_ONCE, POLL_S
from raftd.shared.pb import peer_pb2
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.future import Future
from raftd.shared.tasks.waiters import Waiters
from raftd.shared.transport.call import Call

KEEPALIVES_IN_FLIGHT_MAX: Final = OPERATIONS


class _Pending:
    """One caller's lease ids, which wait for the leader's answer."""

    def __init__(
        self, ids: Sequence[int], call: Call, deadline: float, done: Callable[[list[int]], None]
    ) -> None:
        self.ids = ids
        self.call = call
        self.deadline = deadline
        self.done = done


class KeepAliveForwarder:
    """Forwards either renewals or TTL queries, depending on `renew`. The node runs `run`."""

    def __init__(self, node: Node, links: PeerLinks, leases: Leases, *, renew: bool) -> None:
        self._node = node
        self._links = links
        self._leases = leases
        self._renew = renew
        self._waiting: deque[_Pending] = deque()
        self._pending_ids = 0
        self._arrival = Waiters()

    def add(self, ids: Sequence[int], call: Call, deadline: float, done: Callable[[list[int]], None]) -> None:
        """Later pass the result of `Leases.times` for these ids to `done`, unless the call finishes or the
        deadline passes first. An unexpected error fails the call. Raises Status if too much is pending."""
        assert len(ids) <= COMMANDS_AT_ONCE, len(ids)
        # A stream has only one batch in flight, so a client that floods is recognized by its large batches.
        if not has_share(len(ids), self._pending_ids + len(ids) - 1, KEEPALIVES_IN_FLIGHT_MAX):
            raise limit_reached(f"{KEEPALIVES_IN_FLIGHT_MAX} keepalives in flight")
        self._pending_ids += len(ids)
        self._waiting.append(_Pending(ids, call, deadline, done))
        self._arrival.unpark()

    async def ask(self, ids: Sequence[int], call: Call, deadline: float) -> list[int]:
        """Like `add`, but return the result. Raises Status at the deadline."""
        answer: Future[list[int]] = Future()
        self.add(ids, call, deadline, answer.set)
        if (times := await answer.wait(deadline)) is None:
            raise self.timeout_status()
        return times

    def timeout_status(self) -> Status:
        return (errors.TIMEOUT if self._node.has_leader else errors.NO_LEADER).status()

    async def run(self) -> None:
        while True:
            while not self._waiting:
                await self._arrival.park()
            await self._forward_next_batch()

    async def _forward_next_batch(self) -> None:
        """Answer a batch, or queue it again. This is a method of its own because local variables of `run`
        would keep the last batch in memory while the node idles."""
        batch = self._next_batch()
        try:
            answers = await self._exchange(batch)
        except Exception as error:  # fail only this batch's callers
            for pending in batch:
                self._pending_ids -= len(pending.ids)
                pending.call.fail(error)
            return
        if answers is None:
            self._waiting.extendleft(reversed(batch))
            with trio.move_on_after(POLL_S):
                await self._node.soft_state_changed.wait()
            self._drop_abandoned()
            return
        start = 0
        for pending in batch:
            end = start + len(pending.ids)
            self._pending_ids -= end - start
            try:
                pending.done(answers[start:end])
            except Exception as error:
                pending.call.fail(error)
            start = end

    def _next_batch(self) -> list[_Pending]:
        batch = [self._waiting.popleft()]
        size = len(batch[0].ids)
        while self._waiting and size + len(self._waiting[0].ids) <= COMMANDS_AT_ONCE:
            size += len(self._waiting[0].ids)
            batch.append(self._waiting.popleft())
        return batch

    def _drop_abandoned(self) -> None:
        """Drop the requests whose call has finished, or whose deadline has passed."""
        now = current_time()
        self._waiting = deque(
            [pending for pending in self._waiting if pending.deadline > now and not pending.call.is_finished]
        )
        self._pending_ids = sum([len(pending.ids) for pending in self._waiting])

    async def _exchange(self, batch: Sequence[_Pending]) -> list[int] | None:
        """Return the leader's answers, or None if there is no leader or it could not answer."""
        node = self._node
        ids = [lease_id for pending in batch for lease_id in pending.ids]
        deadline = current_time() + ATTEMPT_S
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
