"""The node's backend for the frontend's unary calls, on leaders and followers alike.

Requests are validated before they cost a log entry. A write becomes a command without a session, so a stock
client that retries gets at-least-once semantics, as with etcd. Keepalives and TTL queries go to the leader.
"""

from collections.abc import Callable
from typing import Final

from raftd import config
from raftd.kv import StateMachine
from raftd.kv.requests.lessor import UNKNOWN_LEASE_TTL_S
from raftd.kv.schema.tables import Reader
from raftd.node.read import Budget, Cost, Read
from raftd.services.keepalive_forwarding import KeepAliveForwarder
from raftd.services.reads import range_read, txn_read
from raftd.services.response_header import Headers
from raftd.services.unary import Unary
from raftd.services.writes import Writes
from raftd.shared.frontend.parsing import off_trio_if_large, parse
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import MIN_REVISION, RANGE_PARTS
from raftd.shared.pb import rpc_pb2
from raftd.shared.session_stream.messages import Kind
from raftd.shared.transport.call import Call

DIGITS_MAX: Final = 19


class NodeBackend:
    """See `raftd.shared.frontend.backend.Backend`."""

    def __init__(
        self,
        unary: Unary,
        writes: Writes,
        renewals: KeepAliveForwarder,
        ttl_queries: KeepAliveForwarder,
        state_machine: StateMachine,
        headers: Headers,
        applied_revision: Callable[[], int],
    ) -> None:
        self._unary = unary
        self._writes = writes
        self._renewals = renewals
        self._ttl_queries = ttl_queries
        self._state_machine = state_machine
        self._headers = headers
        self._applied_revision = applied_revision

    async def write(self, kind: Kind, request: bytes, call: Call) -> bytes:
        self._unary.check_leader_wanted(call)
        return await self._unary.write(kind, request, call.deadline, call.user)

    async def read(
        self, request: bytes, parsed: rpc_pb2.RangeRequest | rpc_pb2.TxnRequest, call: Call
    ) -> Serialized:
        self._unary.check_leader_wanted(call)
        machine = self._state_machine
        if isinstance(parsed, rpc_pb2.RangeRequest):
            parts = _metadata_number(call, RANGE_PARTS)
            read = range_read(
                machine, parsed, call.user, parts=parts, large_bytes=config.LARGE_RANGE_CALL_BYTES
            )
        else:
            read = await off_trio_if_large(
                (request,), txn_read, machine, parsed, call.user, self._unary.limits
            )
        read.client = call.peer
        read.min_revision = _metadata_number(call, MIN_REVISION)
        return await self._unary.read_any(read, call.deadline)

    async def renew(self, leases: list[int], call: Call) -> list[rpc_pb2.LeaseKeepAliveResponse]:
        if not self._unary.is_unrestricted(call.user):

            def check(reader: Reader, budget: Budget) -> bytes:
                return b"%d" % self._state_machine.check_keep_alives(reader, leases, call.user)

            read = Read(check, needs_flush=False, internal=True)
            leases = leases[: int(await self._unary.answered(read, call.deadline))]
        # Take the revision first: a lease that was alive at one revision must not be reported alive at a
        # later one.
        header = self._headers.header(self._applied_revision())
        deadline = self._writes.deadline(call.deadline)
        ttls = await self._renewals.ask(leases, deadline)
        return [
            rpc_pb2.LeaseKeepAliveResponse(header=header, ID=lease, TTL=ttl)
            for lease, ttl in zip(leases, ttls, strict=True)
        ]

    async def time_to_live(self, request: bytes, call: Call) -> bytes:
        reply = await self._time_to_live(parse(rpc_pb2.LeaseTimeToLiveRequest, request), call)
        return reply.SerializeToString()

    async def _time_to_live(
        self, request: rpc_pb2.LeaseTimeToLiveRequest, call: Call
    ) -> rpc_pb2.LeaseTimeToLiveResponse:
        self._unary.check_leader_wanted(call)
        read = Read(
            lambda transaction, _: self._state_machine.lease_time_to_live(
                transaction, request, call.user
            ).SerializeToString(),
            cost=Cost.SCAN if request.keys else Cost.POINT,
        )
        found = parse(rpc_pb2.LeaseTimeToLiveResponse, await self._unary.read(read, call.deadline))
        if found.TTL == UNKNOWN_LEASE_TTL_S:
            return found
        (left_s,) = await self._ttl_queries.ask([request.ID], self._writes.deadline(call.deadline))
        if left_s == UNKNOWN_LEASE_TTL_S:  # it has just expired
            return rpc_pb2.LeaseTimeToLiveResponse(
                header=found.header, ID=request.ID, TTL=UNKNOWN_LEASE_TTL_S
            )
        found.TTL = left_s
        return found

    async def leases(self, request: bytes, call: Call) -> bytes:
        self._unary.check_leader_wanted(call)
        read = Read(
            lambda transaction, _: self._state_machine.lease_leases(
                transaction, call.user
            ).SerializeToString(),
            cost=Cost.SCAN,
        )
        return await self._unary.read(read, call.deadline)


def _metadata_number(call: Call, name: str) -> int:
    """Return a number from the metadata of a proxy's call; 0 if it is absent or invalid."""
    text = call.metadata.get(name, "")
    return int(text) if text.isdecimal() and len(text) <= DIGITS_MAX else 0
