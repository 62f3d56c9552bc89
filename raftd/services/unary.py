"""Executes one write or read for a unary call of any service: validates it, runs it, and adds this node's
header to the reply."""

import math
from dataclasses import replace
from functools import partial

import trio

from raftd.kv.auth.policy import Access
from raftd.kv.limits import Limits
from raftd.node.node import Node
from raftd.node.read import Read, Replies, run_read
from raftd.services.response_header import Headers
from raftd.services.session_writes import SessionWrites
from raftd.services.writes import Writes
from raftd.serving.admission.admission import ticket_of
from raftd.serving.transport.local_calls import invoke, own_call
from raftd.shared.http2.chunks import Serialized
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call


def _ignore(answer: Serialized | Exception) -> None:
    pass


class Unary:
    """Runs single writes and reads on this node. Requests and replies are serialized messages. Every method
    may raise Status, which for a write carries an outcome."""

    def __init__(self, node: Node, writes: Writes, session_writes: SessionWrites, headers: Headers) -> None:
        self._node = node
        self._writes = writes
        self._headers = headers
        self._session_writes = session_writes

    @property
    def limits(self) -> Limits:
        """The limits on the requests that this node admits to the log."""
        return self._writes.limits

    def deadline(self, deadline: float) -> float:
        """Return when a request times out, given its caller's deadline."""
        return self._writes.deadline(deadline)

    async def write(self, kind: Kind, request: bytes, deadline: float = math.inf, user: str = "") -> bytes:
        """Execute a command of `user`. `deadline` is on Trio's clock."""
        return bytes(
            await invoke(partial(self._session_writes.write, kind), request, own_call(deadline, user))
        )

    async def read(self, read: Read[bytes], deadline: float = math.inf) -> bytes:
        """Execute a read. As in etcd, a serializable read sees at least the writes made through this node, so
        a client that stays on one node never goes back in time."""
        return self._headers.complete(await self.read_bare(read, deadline))

    async def read_any(self, read: Read[Serialized], call: Call) -> Serialized:
        """Like `read`, for a reply that may be in chunks."""
        return self._headers.complete_any(await self.read_bare(read, call.deadline))

    async def read_latest(self, read: Read[bytes], deadline: float = math.inf) -> int | None:
        """Execute a read linearizably and return None. If the quorum is lost, execute it on everything that
        this node has applied, and return the number of further entries in its log."""
        with trio.CancelScope() as scope, self._node.quorum.cancelling(scope):
            # Submit a copy, because running a read changes it, and it may be needed again below.
            await self.read_bare(replace(read), deadline)
            return None
        applied_index = self._node.tables.applied_index
        await self.read_bare(replace(read, linearizable=False, min_applied_index=applied_index), deadline)
        return self._node.last_index - applied_index

    async def read_bare[R: (bytes, Replies, Serialized)](self, read: Read[R], deadline: float) -> R:
        """Execute a read and return its result without adding the header."""
        read.deadline = self._writes.deadline(deadline)
        return await run_read(self._node.read, read)

    def start_read(self, call: Call, read: Read[Serialized]) -> None:
        """Like `read_any`, but finish a call with the reply."""
        read.deadline = self._writes.deadline(call.deadline)
        read.done = partial(self._finish_read, call, read)
        call.withdraw = partial(setattr, read, "is_abandoned", True)
        self._node.read(read)

    def _finish_read(self, call: Call, read: Read[Serialized], answer: Serialized | Exception) -> None:
        if (ticket := ticket_of(call)) is not None:
            ticket.reading_s = read.running_s
        read.done = _ignore  # break the reference cycle
        try:
            if isinstance(answer, Exception):
                call.fail(answer)
            else:
                call.finish(self._headers.complete_any(answer))
        except Exception as error:  # an error here must not end the node's turn
            call.fail(error)

    def is_unrestricted(self, user: str) -> bool:
        """True if a user may do everything, as far as this node knows."""
        policy = self._node.policy
        return policy.is_root(user) or not (policy.enabled or user)

    def may_read(self, user: str, key: bytes, range_end: bytes) -> bool:
        """True if a user may read all keys of a range, as far as this node knows."""
        policy = self._node.policy
        return not policy.enabled or policy.permits(user, Access.READ, key, range_end)
