"""The node's backend for the frontend's unary calls, on leaders and followers alike. Keepalives and TTL
queries go to the leader."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.duties.space_reclamation import SpaceReclamation
from raftd.kv.requests.lessor import UNKNOWN_LEASE_TTL_S, add_leases
from raftd.kv.requests.validation import check_plain_get
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.read import Budget, Cost, Read
from raftd.services.keepalive_forwarding import KeepAliveForwarder
from raftd.services.reads import range_read, txn_read
from raftd.services.response_header import Headers
from raftd.services.session_writes import SessionWrites
from raftd.services.unary import Unary
from raftd.services.unary_gets import UnaryGets
from raftd.services.writes import Writes
from raftd.serving.admission.admission import client_of
from raftd.serving.frontend.backend import Backend, OnRenewed
from raftd.serving.frontend.parsing import is_slow_to_check, parse
from raftd.serving.token_format import CALLER_METADATA
from raftd.shared.budgets import SMALL_BYTES
from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import ATTEMPT_S, CHECK_S, COMMANDS_AT_ONCE, KIB
from raftd.shared.metadata import MIN_REVISION
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call

DIGITS_MAX: Final = 19
SORTED_LEASES_BYTES: Final = 128 * KIB
"""A list of leases above this size (about 10,000) is not sorted by expiry, because sorting would block the
event loop."""
LARGE_UNARY_REPLY_BYTES: Final = 4 * config.LARGE_REPLY_BYTES
"""The size from which the reply to a unary range counts as large."""


class NodeBackend(Backend):
    def __init__(
        self,
        node: Node,
        unary: Unary,
        writes: Writes,
        session_writes: SessionWrites,
        gets: UnaryGets,
        renewals: KeepAliveForwarder,
        ttl_queries: KeepAliveForwarder,
        headers: Headers,
        reclamation: SpaceReclamation,
    ) -> None:
        self._reclamation = reclamation
        self._node = node
        self._session_writes = session_writes
        self._gets = gets
        self._unary = unary
        self._writes = writes
        self._renewals = renewals
        self._ttl_queries = ttl_queries
        self._state_machine = node.state_machine
        self._headers = headers

    def write(self, kind: Kind, request: bytes, call: Call) -> None:
        self._session_writes.write(kind, request, call)

    def get(self, request: bytes, key: bytes, serializable: bool, call: Call) -> None:
        check_plain_get(key)
        if not serializable:
            self._gets.add(key, call, False)
        elif MIN_REVISION in call.metadata:
            self.read(request, parse(rpc_pb2.RangeRequest, request), call)
        else:
            self._gets.add_serializable(key, call)

    def read(self, request: bytes, parsed: rpc_pb2.RangeRequest | rpc_pb2.TxnRequest, call: Call) -> None:
        if is_slow_to_check(request):
            validate = partial(trio.to_thread.run_sync, self._read_of, parsed, call)
            call.spawn(validate, partial(self._unary.start_read, call))
        else:
            self._unary.start_read(call, self._read_of(parsed, call))

    def _read_of(self, parsed: rpc_pb2.RangeRequest | rpc_pb2.TxnRequest, call: Call) -> Read[Serialized]:
        """Validate a request, and return its read. Raises Status."""
        machine = self._state_machine
        if isinstance(parsed, rpc_pb2.RangeRequest):
            read = range_read(machine, parsed, call.user, large_bytes=LARGE_UNARY_REPLY_BYTES)
        else:
            read = txn_read(machine, parsed, call.user, self._unary.limits)
        client = client_of(call)
        read.client = client, call.metadata.get(CALLER_METADATA) if client.is_proxy else None
        read.origin = client.name, "Range" if isinstance(parsed, rpc_pb2.RangeRequest) else "Txn", parsed
        read.min_revision = _metadata_number(call, MIN_REVISION)
        return read

    def renew(self, leases: list[int], call: Call, done: OnRenewed) -> None:
        """Forward the renewals up to the first that the user may not make. The permissions come from:

        1. a linearizable read, if that is answered within `CHECK_S`;
        2. otherwise this member's own state;
        3. if that refuses, a linearizable read with the call's whole deadline.
        """
        deadline = self._writes.deadline(call.deadline)
        if self._unary.is_unrestricted(call.user):
            self._forward(leases, call, deadline, done)
            return

        def count_permitted(reader: Reader, budget: Budget) -> bytes:
            return b"%d" % self._state_machine.check_keep_alives(reader, leases, call.user)

        def check(until: float, then: Callable[[bytes | Exception], None], linearizable: bool) -> None:
            self._node.read(
                Read(count_permitted, then, linearizable=linearizable, internal=True, deadline=until)
            )

        def on_first_attempt(count: bytes | Exception) -> None:
            # A member that is behind uses its own state, or the leases would expire while it catches up.
            if isinstance(count, Status) and count.code == UNAVAILABLE:
                check(deadline, on_local_check, linearizable=False)
            else:
                on_counted(count)

        def on_local_check(count: bytes | Exception) -> None:
            if isinstance(count, Status):  # this member may have missed a grant
                check(deadline, on_counted, linearizable=True)
            else:
                on_counted(count)

        def on_counted(count: bytes | Exception) -> None:
            try:
                if isinstance(count, Exception):
                    raise count
                self._forward(leases[: int(count)], call, deadline, done)
            except Exception as error:
                call.fail(error)

        check(min(deadline, current_time() + CHECK_S), on_first_attempt, linearizable=True)

    def _forward(self, leases: list[int], call: Call, deadline: float, done: OnRenewed) -> None:
        # Take the revision first: a lease that was alive at one revision must not be reported alive at a
        # later one. While the log is being replayed, the revision is left out, because it may be older than
        # one that this node has shown before.
        header = self._headers.header(0 if self._node.replay.is_pending else self._node.revision)
        self._renewals.add(leases, call, deadline, partial(_respond, header, leases, done))

    def waiting_deadline(self, deadline: float) -> float:
        return self._writes.deadline(deadline)

    def timeout_status(self) -> Status:
        return self._renewals.timeout_status()

    async def time_to_live(self, request: bytes, call: Call) -> bytes:
        return await self._time_to_live(parse(rpc_pb2.LeaseTimeToLiveRequest, request), call)

    async def _time_to_live(self, request: rpc_pb2.LeaseTimeToLiveRequest, call: Call) -> bytes:
        read = Read(
            lambda transaction, _: self._state_machine.lease_time_to_live(
                transaction, request, call.user
            ).SerializeToString(),
            cost=Cost.SCAN if request.keys else Cost.SMALL,
        )
        reply = await self._unary.read(read, call.deadline)
        # A long reply lists keys, so its lease exists. Parsing it would block the event loop.
        if (
            len(reply) <= SMALL_BYTES
            and parse(rpc_pb2.LeaseTimeToLiveResponse, reply).TTL == UNKNOWN_LEASE_TTL_S
        ):
            return reply
        (left_s,) = await self._ttl_queries.ask([request.ID], call, self._writes.deadline(call.deadline))
        if left_s == UNKNOWN_LEASE_TTL_S:  # the lease has just expired
            header = self._headers.header(self._node.revision)
            return rpc_pb2.LeaseTimeToLiveResponse(
                header=header, ID=request.ID, TTL=UNKNOWN_LEASE_TTL_S
            ).SerializeToString()
        return reply + rpc_pb2.LeaseTimeToLiveResponse(TTL=left_s).SerializeToString()

    async def finish_compaction(self, call: Call) -> None:
        await self._reclamation.finish_compaction()

    async def leases(self, request: bytes, call: Call) -> bytes:
        read = Read(
            lambda transaction, _: self._state_machine.lease_leases(
                transaction, call.user
            ).SerializeToString(),
            cost=Cost.SCAN,
        )
        reply = await self._unary.read(read, call.deadline)
        if len(reply) > SORTED_LEASES_BYTES:
            return reply
        response = parse(rpc_pb2.LeaseLeasesResponse, reply)
        with suppress(Status):  # the list is still correct without the leader's countdown
            ids = await self._sorted_by_expiry([lease.ID for lease in response.leases], call)
            del response.leases[:]
            add_leases(response, ids)
        return response.SerializeToString()

    async def _sorted_by_expiry(self, ids: list[int], call: Call) -> list[int]:
        """Sort leases by their remaining whole seconds; ties keep their order. Raises Status."""
        deadline = min(self._writes.deadline(call.deadline), current_time() + ATTEMPT_S)
        left_s: dict[int, int] = {}
        for first in range(0, len(ids), COMMANDS_AT_ONCE):
            batch = ids[first : first + COMMANDS_AT_ONCE]
            left_s.update(zip(batch, await self._ttl_queries.ask(batch, call, deadline), strict=True))
        return sorted(ids, key=lambda lease_id: left_s[lease_id])


def _respond(header: rpc_pb2.ResponseHeader, leases: list[int], done: OnRenewed, ttls: list[int]) -> None:
    pairs = zip(leases, ttls, strict=True)
    done([rpc_pb2.LeaseKeepAliveResponse(header=header, ID=lease, TTL=ttl) for lease, ttl in pairs])


def _metadata_number(call: Call, name: str) -> int:
    """Return a number from the metadata of a proxy's call; 0 if it is absent or invalid."""
    text = call.metadata.get(name, "")
    return int(text) if text.isdecimal() and len(text) <= DIGITS_MAX else 0
