"""Executes one write or one read for a unary call of any service: checks it, runs it, and completes the reply
with this node's header."""

import math
from dataclasses import replace

import trio

from raftd.kv.auth.policy import Access
from raftd.kv.limits import Limits
from raftd.node.node import Node
from raftd.node.read import R, Read, run_read
from raftd.services.request_decoding import check_command, completed
from raftd.services.response_header import Headers
from raftd.services.writes import Writes
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.frontend.backend import check_leader_wanted
from raftd.shared.frontend.parsing import off_trio_if_large
from raftd.shared.http2.chunks import Serialized
from raftd.shared.pb import rpc_pb2
from raftd.shared.session_stream.messages import Kind
from raftd.shared.transport.call import Call


class Unary:
    """Requests and replies are serialized messages. Each call raises Status, for a write with an outcome."""

    def __init__(self, node: Node, writes: Writes, headers: Headers) -> None:
        self._node = node
        self._writes = writes
        self._headers = headers
        self._written_revision = 0
        """The highest revision that a write of this node's clients was answered with."""

    @property
    def limits(self) -> Limits:
        """See `Writes`."""
        return self._writes.limits

    async def write(self, kind: Kind, request: bytes, deadline: float = math.inf, user: str = "") -> bytes:
        """Execute a command of `user` without a session. `deadline` is the caller's, on Trio's clock."""
        try:
            await off_trio_if_large((request,), check_command, kind, request, self._writes.limits)
        except Status as refused:
            raise Status(refused.code, refused.text, errors.NOT_DONE_OUTCOME) from None
        return await self.write_checked(kind, completed(kind, request), deadline, user)

    async def write_checked(self, kind: Kind, request: bytes, deadline: float, user: str) -> bytes:
        """The same for a request that is as it will stand in the log."""
        result = await self._writes.execute(kind, request, self._writes.deadline(deadline), user)
        if result.code != errors.OK:
            raise Status(result.code, result.text, errors.NOT_DONE_OUTCOME)
        # The header is field 1 of the reply to any write.
        revision = rpc_pb2.CompactionResponse.FromString(result.body).header.revision
        self._written_revision = max(self._written_revision, revision)
        return self._headers.complete(result.body)

    async def read(self, read: Read[bytes], deadline: float = math.inf) -> bytes:
        """Execute a read. A serializable one shows at least what was written through this node, as in etcd,
        so that a client that stays at this node does not go back in time."""
        return self._headers.complete(await self.answered(read, deadline))

    async def read_any(self, read: Read[Serialized], deadline: float = math.inf) -> Serialized:
        """The same for a read whose reply may be large."""
        return self._headers.complete_any(await self.answered(read, deadline))

    async def read_latest(self, read: Read[bytes], deadline: float = math.inf) -> bytes:
        """Execute a read linearizably or, once the quorum is lost, on all that this node has applied."""
        with trio.CancelScope() as scope, self._node.quorum.cancelling(scope):
            return await self.answered(replace(read), deadline)
        applied_index = self._node.tables.applied_index
        return await self.answered(
            replace(read, linearizable=False, min_applied_index=applied_index), deadline
        )

    async def answered(self, read: Read[R], deadline: float) -> R:
        """Execute a read, and return its result as it is."""
        if not read.linearizable:
            read.min_revision = max(read.min_revision, self._written_revision)
        read.deadline = self._writes.deadline(deadline)
        return await run_read(self._node.read, read)

    def is_unrestricted(self, user: str) -> bool:
        """True if a user may do everything, as far as this node knows."""
        policy = self._node.policy
        return policy.is_root(user) or not (policy.enabled or user)

    def may_read(self, user: str, key: bytes, range_end: bytes) -> bool:
        """True if a user may read all keys of a range, as far as this node knows."""
        policy = self._node.policy
        return not policy.enabled or policy.permits(user, Access.READ, key, range_end)

    def check_leader_wanted(self, call: Call) -> None:
        """Raise an error instead of waiting for a leader, if the client asks for that by metadata `hasleader:
        true`."""
        check_leader_wanted(self._node, call.metadata)
