"""Txn: compares, chooses the branches, checks every operation on the chosen path, and only then executes.

All compares, nested ones too, look at the state before the transaction; later operations see earlier writes.
The outer response's header has the revision, the header of a nested one is empty, as in etcd.
"""

from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter, eq, gt, lt, ne
from typing import Any, Final

from raftd.kv.evaluate.leader_cache import Version
from raftd.kv.evaluate.parser import Compare
from raftd.kv.limits import Limits
from raftd.kv.mvcc.store import MvccStore, View
from raftd.kv.requests.ranges import execute_range
from raftd.kv.requests.read_budget import Budget
from raftd.kv.requests.writes import execute_delete_range, execute_put
from raftd.kv.schema.version_rows import varint
from raftd.shared.errors import COMPACTED, FUTURE_REVISION, KEY_NOT_FOUND, LEASE_NOT_FOUND, Status
from raftd.shared.pb import kv_pb2, rpc_pb2
from raftd.shared.session_stream.fast_codec import header_only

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
    """A transaction whose compares are decided. Its steps are operations, and the paths of nested ones."""

    succeeded: bool
    steps: list["rpc_pb2.RequestOp | _Path"]

    def operations(self) -> list[rpc_pb2.RequestOp]:
        """Return the ranges, puts and deletes of all levels, in order."""
        return [
            it for step in self.steps for it in (step.operations() if isinstance(step, _Path) else [step])
        ]


def execute_txn(view: MvccStore, request: rpc_pb2.TxnRequest, limits: Limits) -> rpc_pb2.TxnResponse:
    """Execute a transaction that has passed `check_txn`, and return the response with `header.revision`.
    Raises Status, with nothing written.

    Everybody waits for a transaction that is applied, and so it has a budget.
    """
    budget = Budget(view, limits)
    path = _choose(view, request, budget)
    response = rpc_pb2.TxnResponse()
    operations = path.operations()
    _check_puts(view, operations)
    _check_ranges(view, operations)
    _spend(budget, operations)
    _execute(view, path, response)
    response.header.revision = view.revision
    return response


def execute_read_txn(
    view: View, request: rpc_pb2.TxnRequest, bytes_max: float, likely_bytes_max: float
) -> list[bytes]:
    """Return the serialized response to a transaction that changes nothing, in parts, with the bounds of
    `execute_range`. It has no budget, because nobody waits for it. Raises Status."""
    path = _choose(view, request, None)
    _check_ranges(view, path.operations())
    return [header_only(view.revision), *_read(view, path, _Room(bytes_max, likely_bytes_max))]


@dataclass(slots=True)
class _Room:
    """The bytes that a response may still grow by."""

    left_bytes: float
    likely_left_bytes: float


def _read(view: View, path: _Path, room: _Room) -> list[bytes]:
    """Return the fields of a TxnResponse that follow its header."""
    parts = [_SUCCEEDED] if path.succeeded else []
    for step in path.steps:
        if isinstance(step, _Path):
            tag, reply = _RESPONSE_TXN, [_EMPTY_HEADER, *_read(view, step, room)]
        else:
            tag = _RESPONSE_RANGE
            reply = execute_range(view, step.request_range, room.left_bytes, room.likely_left_bytes)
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
    chosen = request.success if succeeded else request.failure
    return _Path(
        succeeded,
        [_choose(view, it.request_txn, budget) if it.HasField("request_txn") else it for it in chosen],
    )


def _holds(view: View, compare: rpc_pb2.Compare, budget: Budget | None) -> bool:
    if budget is not None:
        budget.compare(compare)
    key_values = view.key_values(compare.key, compare.range_end)
    return holds(compare, next(key_values, None)) and all(
        holds(compare, key_value) for key_value in key_values
    )


def holds(compare: rpc_pb2.Compare | Compare, key_value: kv_pb2.KeyValue | Version | None) -> bool:
    """True if a compare holds for one key; None: the key does not exist. An operand that belongs to another
    target than the named one counts as absent: 0 or empty."""
    if key_value is None:
        if compare.target == _VALUE:
            return False  # a missing key has no value, not even an empty one
        key_value = _MISSING  # in all else it compares as zeros
    field, test = _FIELDS.get(compare.target, _nothing), _TESTS.get(compare.result)
    # etcd lets a compare pass whose result it does not know.
    return test is None or test(field(key_value), field(compare))


def _check_puts(view: View, operations: list[rpc_pb2.RequestOp]) -> None:
    """Check that every put can be executed.

    `check_txn` lets no put follow a delete of the same key, except for a delete to "\0" (no end), as etcd
    3.4, which panics if that put has ignore_value. Here it is refused like any other put to an absent key.
    """
    deleted_from: bytes | None = None
    for operation in operations:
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


def _check_ranges(view: View, operations: list[rpc_pb2.RequestOp]) -> None:
    """Check the revisions of all ranges. Unlike a Range alone, one in a transaction is refused for a revision
    below "never compacted" (-1)."""
    for operation in operations:
        revision = operation.request_range.revision  # 0 in other operations
        if revision > view.revision:
            raise Status(*FUTURE_REVISION)
        if revision != 0 and revision < view.compacted_revision:
            raise Status(*COMPACTED)


def _spend(budget: Budget, operations: list[rpc_pb2.RequestOp]) -> None:
    for operation in operations:
        match operation.WhichOneof("request"):
            case "request_range":
                budget.range(operation.request_range)
            case "request_put":
                budget.put(operation.request_put)
            case "request_delete_range":
                budget.delete_range(operation.request_delete_range)


def _execute(view: MvccStore, path: _Path, response: rpc_pb2.TxnResponse) -> None:
    response.succeeded = path.succeeded
    puts: list[rpc_pb2.PutRequest] = []
    for operation in path.steps:
        answer = response.responses.add()
        if isinstance(operation, _Path):
            _write(view, puts)
            answer.response_txn.header.SetInParent()
            _execute(view, operation, answer.response_txn)
            continue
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
    _write(view, puts)


def _write(view: MvccStore, puts: list[rpc_pb2.PutRequest]) -> None:
    """Write the plain puts of one lease that have gathered, together: that costs a fifth of writing them one
    by one."""
    if puts:
        view.put_together([put.key for put in puts], [put.value for put in puts], puts[0].lease)
        puts.clear()


def _is_plain(put: rpc_pb2.PutRequest) -> bool:
    """True if a put has no more than key, value and lease, and its response no more than a header."""
    return not (put.prev_kv or put.ignore_value or put.ignore_lease)
