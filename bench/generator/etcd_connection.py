"""Generates load with etcd's unary calls, which etcd, raftd and proxyd all serve."""

from collections.abc import Sequence
from typing import Any, Protocol

from google.protobuf.descriptor import MethodDescriptor

from bench.generator.operations import Callback, OperationFailed
from bench.generator.workload import Workload
from clientctl.connection.link import KV
from raftd.shared import errors
from raftd.shared.errors import CODE_NAMES, Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse


class Channel(Protocol):
    """Makes unary calls to one server, over our own transport or over grpcio."""

    async def unary(self, method: MethodDescriptor, request: Any, *, timeout: float | None = None) -> Any:
        """Call a method. Raises Status."""


class EtcdConnection:
    """Behaves like a stock client that uses one endpoint at a time. A failed call is never retried, but if
    its server was unavailable, later calls go to the next endpoint."""

    can_begin = False
    """This connection has no callback-based operations, so `begin_puts` and `begin_gets` start nothing."""

    def __init__(self, channels: Sequence[Channel], workload: Workload) -> None:
        self._channels = channels
        self._timeout_s = workload.timeout_s
        self._serializable = workload.consistency == "serializable"
        self._moves = 0
        """How many times this connection has moved on to the next endpoint."""

    async def put(self, key: bytes, value: bytes) -> int:
        moves = self._moves
        channel = self._channels[moves % len(self._channels)]
        try:
            reply: PutResponse = await channel.unary(
                KV["Put"], PutRequest(key=key, value=value), timeout=self._timeout_s
            )
        except Status as status:
            raise self._on_failure(status, moves) from None
        return reply.header.revision

    async def get(self, key: bytes) -> bool:
        moves = self._moves
        request = RangeRequest(key=key, serializable=self._serializable)
        try:
            reply: RangeResponse = await self._channels[moves % len(self._channels)].unary(
                KV["Range"], request, timeout=self._timeout_s
            )
        except Status as status:
            raise self._on_failure(status, moves) from None
        return bool(reply.kvs)

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Callback]]) -> int:
        return 0

    def begin_gets(self, gets: Sequence[tuple[bytes, Callback]]) -> int:
        return 0

    def _on_failure(self, status: Status, moves: int) -> OperationFailed:
        """Move on to the next endpoint if this one is unavailable, and return the error to raise. `moves` is
        the value of `_moves` when the call began."""
        # Of the concurrent calls that fail at one server, only the first moves on.
        if status.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED) and moves == self._moves:
            self._moves += 1
        name = CODE_NAMES[status.code] if 0 <= status.code < len(CODE_NAMES) else f"code {status.code}"
        not_done = status.known_outcome == Outcome.NOT_DONE
        return OperationFailed(f"{name}: {status.text}", not_done=not_done, reason=status.reason)
