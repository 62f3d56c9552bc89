"""Stateless validation of requests: etcd's checks, in etcd's order.

Services validate before they propose or read, so that a bad request costs no log entry. Commands are
validated again at apply time, which must not trust the node that encoded the entry. Every function raises
Status with etcd's code and text.

Requests are decoded in three ways: by protobuf, by the parser of single-key writes, and as plain puts and
gets. The decoders have no rules of their own. A rule about an operation belongs in `check_range`,
`check_put`, `check_delete_range` or `check_compare`. All three decoders reach these functions, whether the
operation stands alone or is part of a transaction.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable

from raftd.kv.evaluate.operations import DELETE, PUT, RANGE, Compare, Operation, Txn
from raftd.kv.limits import ADMITTED, Limits
from raftd.shared.bulk import yield_gil
from raftd.shared.errors import (
    DUPLICATE_KEY,
    INVALID_SORT_OPTION,
    KEY_NOT_FOUND,
    KEY_NOT_PROVIDED,
    LEASE_PROVIDED,
    LEASE_TTL_TOO_LARGE,
    REQUEST_TOO_LARGE,
    TOO_MANY_OPERATIONS,
    VALUE_PROVIDED,
)
from raftd.shared.etcd.transactions import is_read_only
from raftd.shared.pb import rpc_pb2

_SORT_ORDERS = frozenset(rpc_pb2.RangeRequest.SortOrder.values())
_SORT_TARGETS = frozenset(rpc_pb2.RangeRequest.SortTarget.values())


def check_range(request: rpc_pb2.RangeRequest | Operation) -> None:
    """The rules for every read; an `Operation` is a get without options. As in etcd, a negative limit or
    revision counts as 0."""
    _check_key(request.key)
    if isinstance(request, Operation):
        return
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise INVALID_SORT_OPTION.status()


def check_put(put: rpc_pb2.PutRequest | Operation, limits: Limits) -> None:
    """The rules for every put.

    The rules run when a node admits a put, with that node's `limits`, and again with `LIMITS` when a deferred
    put is applied. A new rule must refuse nothing under `LIMITS`, or members of different releases would
    apply the same entry differently. So make the rule depend on a field of `Limits` that only `ADMITTED`
    tightens.
    """
    _check_key(put.key)
    if put.ignore_value and put.value:
        raise VALUE_PROVIDED.status()
    if put.ignore_lease and put.lease:
        raise LEASE_PROVIDED.status()


def check_delete_range(deletion: rpc_pb2.DeleteRangeRequest | Operation, limits: Limits) -> None:
    """The rules for every deletion."""
    _check_key(deletion.key)


def check_compare(compare: rpc_pb2.Compare | Compare, limits: Limits) -> None:
    """The rules for every condition of a transaction."""
    _check_key(compare.key)


def check_plain_put(key: bytes, value: bytes, limits: Limits) -> None:
    """Validate a put that has no options, except for its size."""
    put = Operation(PUT, key)
    put.value = value
    check_put(put, limits)


def check_plain_get(key: bytes) -> None:
    """Validate a get of one key's latest version."""
    check_range(Operation(RANGE, key))


def check_single_key_write(write: Txn, limits: Limits) -> None:
    """Validate a result of `parse_single_key_write`, except for its size. The parser has already ruled out
    that it changes a key twice."""
    _check_length(write.size, limits.max_txn_operations)
    for compare in write.compares:
        check_compare(compare, limits)
    for operation in write.success + write.failure:
        if operation.kind == PUT:
            check_put(operation, limits)
        elif operation.kind == DELETE:
            check_delete_range(operation, limits)
        else:
            check_range(operation)


def check_put_request(request: rpc_pb2.PutRequest, limits: Limits = ADMITTED) -> None:
    check_put(request, limits)
    check_size(request.ByteSize(), limits)


def check_delete_request(request: rpc_pb2.DeleteRangeRequest, limits: Limits = ADMITTED) -> None:
    check_delete_range(request, limits)
    check_size(request.ByteSize(), limits)


def check_txn(request: rpc_pb2.TxnRequest, limits: Limits = ADMITTED) -> None:
    _check_txn_fields(request, limits.max_txn_operations, limits)
    for branch in (request.success, request.failure):
        if len(branch) > 1 or (branch and branch[0].HasField("request_txn")):
            _check_overlaps(branch)
    request_bytes = request.ByteSize()
    if request_bytes > limits.max_request_bytes and not is_read_only(request):
        check_size(request_bytes, limits)


def check_lease_grant(request: rpc_pb2.LeaseGrantRequest, limits: Limits = ADMITTED) -> None:
    """Validate a LeaseGrant. A TTL below the minimum, even a negative one, is valid: the grant raises it."""
    if limits.max_lease_ttl_s < request.TTL:
        raise LEASE_TTL_TOO_LARGE.status()
    check_size(request.ByteSize(), limits)


def check_size(request_bytes: int, limits: Limits = ADMITTED) -> None:
    """Check the size of a request that enters the log. Reads are limited by the transport only."""
    if request_bytes > limits.max_request_bytes:
        raise REQUEST_TOO_LARGE.status()


def _check_key(key: bytes) -> None:
    if not key:
        raise KEY_NOT_PROVIDED.status()


def _check_length(operations: int, max_operations: int) -> None:
    if operations > max_operations:
        raise TOO_MANY_OPERATIONS.status()


def _check_txn_fields(request: rpc_pb2.TxnRequest, max_operations: int, limits: Limits) -> None:
    operations = max(len(request.compare), len(request.success), len(request.failure))
    _check_length(operations, max_operations)
    for compare in request.compare:
        check_compare(compare, limits)
    for branch in (request.success, request.failure):
        for operation in branch:
            _check_operation(operation, max_operations - operations, limits)


def _check_operation(operation: rpc_pb2.RequestOp, max_operations: int, limits: Limits) -> None:
    match operation.WhichOneof("request"):
        case "request_put":
            check_put(operation.request_put, limits)
        case "request_range":
            check_range(operation.request_range)
        case "request_delete_range":
            check_delete_range(operation.request_delete_range, limits)
        case "request_txn":
            yield_gil()  # nesting allows a hundred thousand operations
            _check_txn_fields(operation.request_txn, max_operations, limits)
        case None:
            raise KEY_NOT_FOUND.status()  # etcd's answer to an empty operation


class _DeletedKeys:
    """A union of half-open intervals of keys, kept sorted and disjoint."""

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []

    def add(self, start: bytes, end: bytes) -> None:
        """Add an interval. etcd takes a range_end of "\\0" literally here, so that interval is empty."""
        if end <= start:
            return
        first = bisect_left(self._ends, start)
        last = bisect_right(self._starts, end)
        if first < last:
            start = min(start, self._starts[first])
            end = max(end, self._ends[last - 1])
        self._starts[first:last] = [start]
        self._ends[first:last] = [end]

    def add_all(self, other: _DeletedKeys) -> None:
        for start, end in zip(other._starts, other._ends, strict=True):
            self.add(start, end)

    def __contains__(self, key: bytes) -> bool:
        position = bisect_right(self._starts, key) - 1
        return position >= 0 and key < self._ends[position]


def _check_overlaps(branch: Iterable[rpc_pb2.RequestOp]) -> tuple[set[bytes], _DeletedKeys]:
    """Check that a branch neither puts a key twice nor both puts and deletes it. Return its puts and deletes.

    Nested transactions count as part of the branch, but their two branches may put the same key.
    """
    deleted = _DeletedKeys()
    for operation in branch:
        if operation.WhichOneof("request") == "request_delete_range":
            request = operation.request_delete_range
            deleted.add(request.key, request.range_end or request.key + b"\x00")
    puts: set[bytes] = set()
    for operation in branch:
        if operation.WhichOneof("request") == "request_txn":
            yield_gil()
            success_puts, success_deleted = _check_overlaps(operation.request_txn.success)
            failure_puts, failure_deleted = _check_overlaps(operation.request_txn.failure)
            nested_puts = success_puts | failure_puts
            if not puts.isdisjoint(nested_puts) or any(key in deleted for key in nested_puts):
                raise DUPLICATE_KEY.status()
            puts |= nested_puts
            deleted.add_all(success_deleted)
            deleted.add_all(failure_deleted)
    for operation in branch:
        if operation.WhichOneof("request") == "request_put":
            key = operation.request_put.key
            if key in puts or key in deleted:
                raise DUPLICATE_KEY.status()
            puts.add(key)
    return puts, deleted
