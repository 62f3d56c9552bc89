"""Puts, deletes and transactions in the form in which they are evaluated.

They come from `raftd.kv.evaluate.parser`, the fast path for single keys, or from validated protobuf messages.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, Final

from raftd.shared.bulk import yield_gil
from raftd.shared.pb import rpc_pb2

# The field numbers of `RequestOp`, and likewise of `ResponseOp`.
RANGE: Final = 1
PUT: Final = 2
DELETE: Final = 3
TXN: Final = 4

_TARGETS: Final[dict[int, Callable[[object], Any]]] = {
    rpc_pb2.Compare.VALUE: attrgetter("value"),
    rpc_pb2.Compare.CREATE: attrgetter("create_revision"),
    rpc_pb2.Compare.MOD: attrgetter("mod_revision"),
    rpc_pb2.Compare.VERSION: attrgetter("version"),
    rpc_pb2.Compare.LEASE: attrgetter("lease"),
}


def target_field(target: int, message: object) -> int | bytes:
    """Return the field that a compare target names. `message` is a key's version, or etcd's Compare. As in
    etcd, an unknown target reads as 0 on both sides."""
    getter = _TARGETS.get(target)
    field: int | bytes = 0 if getter is None else getter(message)
    return field


class Compare:
    """A condition of a transaction, with the fields of etcd's Compare."""

    def __init__(self, result: int, target: int, operand: int | bytes, key: bytes, range_end: bytes) -> None:
        self.result = result
        self.target = target
        self.operand = operand
        self.key = key
        self.range_end = range_end


class Operation:
    """One operation, with the fields of etcd's request."""

    range_end = b""
    value = b""
    lease = 0
    prev_kv = False
    ignore_value = False
    ignore_lease = False
    request: rpc_pb2.RangeRequest | None = None
    """All options of a RANGE. None for a get of the latest version of `key`."""
    txn: Txn | None = None
    """The nested transaction of a TXN."""

    def __init__(self, kind: int, key: bytes) -> None:
        self.kind = kind
        self.key = key


class Txn:
    """A transaction. A standalone put or delete is the only operation in `success`."""

    def __init__(self, compares: list[Compare], success: list[Operation], failure: list[Operation]) -> None:
        self.compares = compares
        self.success = success
        self.failure = failure

    @property
    def size(self) -> int:
        """The number that etcd's --max-txn-ops limits."""
        return max(len(self.compares), len(self.success), len(self.failure))


def put_of(request: rpc_pb2.PutRequest) -> Operation:
    put = Operation(PUT, request.key)
    put.value, put.lease, put.prev_kv = request.value, request.lease, request.prev_kv
    put.ignore_value, put.ignore_lease = request.ignore_value, request.ignore_lease
    return put


def delete_of(request: rpc_pb2.DeleteRangeRequest) -> Operation:
    delete = Operation(DELETE, request.key)
    delete.range_end, delete.prev_kv = request.range_end, request.prev_kv
    return delete


def txn_of(request: rpc_pb2.TxnRequest) -> Txn:
    compares = [
        Compare(
            compare.result,
            compare.target,
            target_field(compare.target, compare),
            compare.key,
            compare.range_end,
        )
        for compare in request.compare
    ]
    return Txn(compares, _operations_of(request.success), _operations_of(request.failure))


def _operations_of(requests: Sequence[rpc_pb2.RequestOp]) -> list[Operation]:
    operations = []
    for request in requests:
        kind = request.WhichOneof("request")
        if kind == "request_put":
            operation = put_of(request.request_put)
        elif kind == "request_delete_range":
            operation = delete_of(request.request_delete_range)
        elif kind == "request_range":
            operation = Operation(RANGE, request.request_range.key)
            operation.request = request.request_range
        else:
            yield_gil()
            operation = Operation(TXN, b"")
            operation.txn = txn_of(request.request_txn)
        operations.append(operation)
    return operations
