"""Begins the usual calls of KV and Lease without a task, which would cost as much as all the rest of a call.

A start returns False for a call that has to wait for something; then the front's handler answers it.
"""

from functools import partial

from proxyd.routing.keep_alives import KeepAlives
from proxyd.routing.large_ranges import may_take_long
from proxyd.routing.unary_reads import UnaryReads
from proxyd.routing.writes import Writes
from proxyd.services.durations import Durations
from raftd.shared import rpc_pb2
from raftd.shared.front.kv import read_only_txn
from raftd.shared.front.parsing import parse
from raftd.shared.session_stream.messages import Kind
from raftd.shared.session_stream.plain_requests import plain_get
from raftd.shared.transactions import is_serializable
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Start


class Starts:
    """`kv` and `lease` have a `Start` by the name of each method."""

    def __init__(
        self,
        unary_reads: UnaryReads,
        writes: Writes,
        keep_alives: KeepAlives,
        read_durations: Durations,
        write_durations: Durations,
    ) -> None:
        self._unary_reads = unary_reads
        self._writes = writes
        self._read_durations = read_durations
        self._write_durations = write_durations
        self.kv: dict[str, Start] = {
            "Range": self._range,
            "Put": partial(self._write, Kind.PUT),
            "DeleteRange": partial(self._write, Kind.DELETE_RANGE),
            "Txn": self._txn,
        }
        self.lease: dict[str, Start] = {
            "LeaseGrant": partial(writes.start, Kind.LEASE_GRANT),
            "LeaseRevoke": partial(writes.start, Kind.LEASE_REVOKE),
            "LeaseKeepAlive": keep_alives.start,
        }

    def _write(self, kind: Kind, request: bytes, call: Call) -> bool:
        self._write_durations.begins(call)
        return self._writes.start(kind, request, call)

    def _range(self, request: bytes, call: Call) -> bool:
        self._read_durations.begins(call)
        if (get := plain_get(request)) is None:
            return self._read(request, parse(rpc_pb2.RangeRequest, request), call)
        _, serializable = get
        return self._unary_reads.start(request, call, txn=False, serializable=serializable)

    def _txn(self, request: bytes, call: Call) -> bool:
        if (read := read_only_txn(request)) is None:
            return self._write(Kind.TXN, request, call)
        self._read_durations.begins(call)
        return self._read(request, read, call)

    def _read(self, request: bytes, parsed: rpc_pb2.RangeRequest | rpc_pb2.TxnRequest, call: Call) -> bool:
        return not may_take_long(parsed) and self._unary_reads.start(
            request, call, txn=isinstance(parsed, rpc_pb2.TxnRequest), serializable=is_serializable(parsed)
        )
