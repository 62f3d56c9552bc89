"""The proxy's backend for the frontend's unary calls: forwards each call, with a deadline.

Writes become commands in proxyd's sessions, so they are executed exactly once. The nodes validate the
requests and produce the error texts.
"""

from functools import partial
from typing import Final

from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.connection_state import ConnectionStates
from proxyd.routing.deadlines import timeout_error, waiting_deadline
from proxyd.routing.keepalives import KeepAlives
from proxyd.routing.large_ranges import LargeRanges
from proxyd.routing.reads import Reads
from proxyd.routing.unary_calls import Nodes
from proxyd.routing.unary_reads import SerializableReads, UnaryReads
from proxyd.routing.writes import Writes
from proxyd.services.usage import finish_compaction
from raftd.serving.frontend.backend import Backend, OnRenewed
from raftd.serving.frontend.parsing import is_slow_to_check
from raftd.shared.errors import Status
from raftd.shared.etcd.transactions import is_serializable
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call

_KV: Final = rpc_pb2.DESCRIPTOR.services_by_name["KV"].methods_by_name
_LEASE: Final = rpc_pb2.DESCRIPTOR.services_by_name["Lease"].methods_by_name
_WRITES_KEYS: Final = {Kind.PUT: _KV["Put"], Kind.DELETE_RANGE: _KV["DeleteRange"], Kind.TXN: _KV["Txn"]}


class ClusterBackend(Backend):
    """Passes one user's reads, writes and keepalives on to the nodes."""

    def __init__(
        self,
        table: LeaderTable,
        reads: Reads,
        writes: Writes,
        connections: ConnectionStates,
        large_ranges: LargeRanges,
        nodes: Nodes,
        keep_alives: KeepAlives,
    ) -> None:
        self._table = table
        self._writes = writes
        self._connections = connections
        self._large_ranges = large_ranges
        self._nodes = nodes
        self._keep_alives = keep_alives
        self.linearizable_reads = UnaryReads(table, reads, connections, large_ranges, serializable=False)
        self.serializable_reads = SerializableReads(table, reads, connections, large_ranges)

    def write(self, kind: Kind, request: bytes, call: Call) -> None:
        if kind in _WRITES_KEYS and len(request) > REQUEST_BYTES_MAX:
            # Too large for a shared stream, so call the leader directly and let it decide. Without a session,
            # the outcome is unknown if the connection is lost.
            call.spawn(partial(self._nodes.call_leader, _WRITES_KEYS[kind], request, call, again=False))
            return
        if kind is Kind.COMPACT:
            call.at_end(partial(self._on_compacted, request, call))
        self._writes.add(kind, request, call)

    def _on_compacted(self, request: bytes, call: Call) -> None:
        # On success; the leader table would report the compaction only after the reply.
        if call.status is None:
            self._table.on_compacted(rpc_pb2.CompactionRequest.FromString(request).revision)

    def get(self, request: bytes, key: bytes, serializable: bool, call: Call) -> None:
        self._start_read(request, call, False, serializable)

    def read(self, request: bytes, parsed: rpc_pb2.RangeRequest | rpc_pb2.TxnRequest, call: Call) -> None:
        txn, serializable = isinstance(parsed, rpc_pb2.TxnRequest), is_serializable(parsed)
        if is_slow_to_check(request) and (isinstance(parsed, rpc_pb2.TxnRequest) or parsed.range_end):
            connection = self._connections.of(call.peer)
            call.spawn(
                partial(self._large_ranges.fetch, request, connection, txn, serializable, call.deadline)
            )
        else:
            self._start_read(request, call, txn, serializable)

    def _start_read(self, request: bytes, call: Call, txn: bool, serializable: bool) -> None:
        if serializable:
            self.serializable_reads.add(request, call, txn)
        else:
            self.linearizable_reads.add(request, call, txn)

    def renew(self, leases: list[int], call: Call, done: OnRenewed) -> None:
        self._keep_alives.renew(leases, call, done)

    def waiting_deadline(self, deadline: float) -> float:
        return waiting_deadline(self._table, deadline)

    def timeout_status(self) -> Status:
        return timeout_error(self._table).status()

    async def time_to_live(self, request: bytes, call: Call) -> bytes:
        return await self._nodes.ask_leader(_LEASE["LeaseTimeToLive"], request, call)

    async def finish_compaction(self, call: Call) -> None:
        await finish_compaction(self._nodes, b"", call)

    async def leases(self, request: bytes, call: Call) -> bytes:
        return await self._nodes.ask_leader(_LEASE["LeaseLeases"], request, call)
