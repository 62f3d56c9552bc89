"""Txn: compares, chooses the branches, checks every operation on the chosen path, and only then executes.

All compares, nested ones too, look at the state before the transaction; later operations see earlier writes.
The outer response's header has the revision, the header of a nested one is empty, as in etcd.
"""

from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter, eq, gt, lt, ne
from typing import Any, Final, Protocol

from raftd.kv.budget import Budget
from raftd.kv.key_writes import Compare
from raftd.kv.limits import Limits
from raftd.kv.mvcc import Store, View
from raftd.kv.ranges import execute_range
from raftd.kv.versions import varint
from raftd.kv.writes import execute_delete_range, execute_put
from raftd.shared import kv_pb2, rpc_pb2
from raftd.shared.errors import COMPACTED, FUTURE_REVISION, KEY_NOT_FOUND, LEASE_NOT_FOUND, Status
from raftd.shared.session_stream.plain_requests import header_only

_Compare = rpc_pb2.Compare
_VALUE: Final = _Compare.VALUE
_MISSING: Final = kv_pb2.KeyValue()
_FIELDS: Final[dict[int, Callable[[object], Any]]] = {
    _Compare.VALUE: attrgetter("value"),
    _Compare.CREATE: attrgetter("create_revision"),
    _Compare.MOD: attrgetter("mod_revision"),
    _Compare.VERSION: attrgetter("version"),
    _Compare.LEASE: attrgetter("lease"),
}
"""Operands have the names of what they are compared with."""
_TESTS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    _Compare.EQUAL: eq,
    _Compare.NOT_EQUAL: ne,
    _Compare.GREATER: gt,
    _Compare.LESS: lt,
}

_EMPTY_HEADER: Final = b"\x0a\x00"  # field 1, of no length: `TxnResponse.header`
_SUCCEEDED: Final = b"\x10\x01"  # field 2, true: `TxnResponse.succeeded`
_RESPONSES: Final = b"\x1a"  # field 3, length-delimited: `TxnResponse.responses`
_RESPONSE_RANGE: Final = b"\x0a"  # field 1, length-delimited: `ResponseOp.response_range`
_RESPONSE_TXN: Final = b"\x22"  # field 4, length-delimited: `ResponseOp.response_txn`


def _nothing(_: object) -> int:
    """Stand for the field of a target that etcd does not know: all such operands are equal."""
    return 0


@dataclass(slots=True)
class _Path:
    """A transaction whose compares are decided. `nested` has one path per nested operation, in order."""

    succeeded: bool
    operations: list[rpc_pb2.RequestOp]
    nested: list["_Path"]


def execute_txn(view: Store, request: rpc_pb2.TxnRequest, limits: Limits) -> rpc_pb2.TxnResponse:
    """Execute a transaction that has passed `check_txn`, and return the response with `header.revision`.
    Raises Status, with nothing written.

    Everybody waits for a transaction that is applied, and so it has a budget.
    """
    budget = Budget(view, limits)
    path = _choose(view, request, budget)
    response = rpc_pb2.TxnResponse()
    _check_puts(view, path)
    _check_ranges(view, path)
    _spend(budget, path)
    _execute(view, path, response)
    response.header.revision = view.revision
    return response


def execute_read_txn(
    view: View, request: rpc_pb2.TxnRequest, bytes_max: float, likely_bytes_max: float
) -> list[bytes]:
    """Return the serialized response to a transaction that changes nothing, in parts, with the bounds of
    `execute_range`. It has no budget, because nobody waits for it. Raises Status."""
    path = _choose(view, request, None)
    _check_ranges(view, path)
    return [header_only(view.revision), *_read(view, path, _Room(bytes_max, likely_bytes_max))]


@dataclass(slots=True)
class _Room:
    """The bytes that a response may still grow by."""

    left_bytes: float
    likely_left_bytes: float


def _read(view: View, path: _Path, room: _Room) -> list[bytes]:
    """Return the fields of a TxnResponse that follow its header."""
    parts = [_SUCCEEDED] if path.succeeded else []
    nested = iter(path.nested)
    for operation in path.operations:
        if operation.HasField("request_txn"):
            tag, reply = _RESPONSE_TXN, [_EMPTY_HEADER, *_read(view, next(nested), room)]
        else:
            tag = _RESPONSE_RANGE
            reply = execute_range(view, operation.request_range, room.left_bytes, room.likely_left_bytes)
            size_bytes = sum(map(len, reply))
            room.left_bytes -= size_bytes
            room.likely_left_bytes -= size_bytes
        parts += [response_head(tag, sum(map(len, reply))), *reply]
    return parts


def response_head(tag: bytes, size_bytes: int) -> bytes:
    """Return what stands before a reply of so many bytes in `TxnResponse.responses`. `tag` is that of its
    field in `ResponseOp`."""
    inner = tag + varint(size_bytes)
    return _RESPONSES + varint(len(inner) + size_bytes) + inner


def _choose(view: View, request: rpc_pb2.TxnRequest, budget: Budget | None) -> _Path:
    succeeded = all(_holds(view, compare, budget) for compare in request.compare)
    operations = list(request.success if succeeded else request.failure)
    nested = [
        _choose(view, operation.request_txn, budget)
        for operation in operations
        if operation.WhichOneof("request") == "request_txn"
    ]
    return _Path(succeeded, operations, nested)


def _holds(view: View, compare: rpc_pb2.Compare, budget: Budget | None) -> bool:
    if budget is not None:
        budget.compare(compare)
    key_values = view.key_values(compare.key, compare.range_end)
    return holds(compare, next(key_values, None)) and all(
        holds(compare, key_value) for key_value in key_values
    )


class _KeyValue(Protocol):
    """The fields of a KeyValue that can be compared."""

    @property
    def create_revision(self) -> int: ...
    @property
    def mod_revision(self) -> int: ...
    @property
    def version(self) -> int: ...
    @property
    def value(self) -> bytes: ...
    @property
    def lease(self) -> int: ...


def holds(compare: rpc_pb2.Compare | Compare, key_value: _KeyValue | None) -> bool:
    """True if a compare holds for one key; None: the key does not exist. An operand that belongs to another
    target than the named one counts as absent: 0 or empty."""
    if key_value is None:
        if compare.target == _VALUE:
            return False  # a missing key has no value, not even an empty one
        key_value = _MISSING  # in all else it compares as zeros
    field, test = _FIELDS.get(compare.target, _nothing), _TESTS.get(compare.result)
    # etcd lets a compare pass whose result it does not know.
    return test is None or test(field(key_value), field(compare))


def _check_puts(view: View, path: _Path, deleted_from: bytes | None = None) -> bytes | None:
    """Check that every put on the path can be executed. Earlier operations will have deleted all keys from
    `deleted_from` on; return the same for later operations.

    `check_txn` lets no put follow a delete of the same key, except for a delete to "\0" (no end), as etcd
    3.4, which panics if that put has ignore_value. Here it is refused like any other put to an absent key.
    """
    nested = iter(path.nested)
    for operation in path.operations:
        match operation.WhichOneof("request"):
            case "request_put":
                request = operation.request_put
                if request.ignore_value or request.ignore_lease:
                    gone = deleted_from is not None and deleted_from <= request.key
                    if gone or not view.exists(request.key):
                        raise Status(*KEY_NOT_FOUND)
                if not view.lease_exists(request.lease):
                    raise Status(*LEASE_NOT_FOUND)
            case "request_delete_range":
                delete = operation.request_delete_range
                if delete.range_end == b"\x00":
                    deleted_from = delete.key if deleted_from is None else min(deleted_from, delete.key)
            case "request_txn":
                deleted_from = _check_puts(view, next(nested), deleted_from)
    return deleted_from


def _check_ranges(view: View, path: _Path) -> None:
    """Check the revisions of all ranges. Unlike a Range alone, one in a transaction is refused for a revision
    below "never compacted" (-1)."""
    nested = iter(path.nested)
    for operation in path.operations:
        match operation.WhichOneof("request"):
            case "request_range":
                revision = operation.request_range.revision
                if revision > view.revision:
                    raise Status(*FUTURE_REVISION)
                if revision != 0 and revision < view.compacted_revision:
                    raise Status(*COMPACTED)
            case "request_txn":
                _check_ranges(view, next(nested))


def _spend(budget: Budget, path: _Path) -> None:
    nested = iter(path.nested)
    for operation in path.operations:
        match operation.WhichOneof("request"):
            case "request_range":
                budget.range(operation.request_range)
            case "request_put":
                budget.put(operation.request_put)
            case "request_delete_range":
                budget.delete_range(operation.request_delete_range)
            case "request_txn":
                _spend(budget, next(nested))


def _execute(view: Store, path: _Path, response: rpc_pb2.TxnResponse) -> None:
    response.succeeded = path.succeeded
    nested = iter(path.nested)
    puts: list[rpc_pb2.PutRequest] = []
    for operation in path.operations:
        answer = response.responses.add()
        kind = operation.WhichOneof("request")
        if kind == "request_put" and _is_plain(operation.request_put):
            if puts and puts[0].lease != operation.request_put.lease:
                _write(view, puts)
            puts.append(operation.request_put)
            answer.response_put.header.revision = view.revision_of_changes
            continue
        _write(view, puts)
        match kind:
            case "request_range":
                reply = b"".join(execute_range(view, operation.request_range))
                answer.response_range.MergeFromString(reply)
            case "request_put":
                execute_put(view, operation.request_put, answer.response_put)
            case "request_delete_range":
                execute_delete_range(view, operation.request_delete_range, answer.response_delete_range)
            case "request_txn":
                answer.response_txn.header.SetInParent()
                _execute(view, next(nested), answer.response_txn)
    _write(view, puts)


def _write(view: Store, puts: list[rpc_pb2.PutRequest]) -> None:
    """Write the plain puts of one lease that have gathered, together: that costs a fifth of writing them one
    by one."""
    if puts:
        view.put_together([put.key for put in puts], [put.value for put in puts], puts[0].lease)
        puts.clear()


def _is_plain(put: rpc_pb2.PutRequest) -> bool:
    """True if a put has no more than key, value and lease, and its response no more than a header."""
    return not (put.prev_kv or put.ignore_value or put.ignore_lease)
