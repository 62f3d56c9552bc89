"""Fast path for parsing single-key writes: puts, deletes, and transactions of those and of gets.

protobuf takes 20 µs to parse a Kubernetes update, which is as long as all the leader's other work on that
update. This parser accepts only requests in canonical encoding: fields in order, and no negative numbers.
Anything else is left to protobuf. The validation rules for both are in `raftd.kv.requests.validation`.

Tests compare this parser with protobuf. The literal numbers below are the field numbers in etcd's rpc.proto.
"""

from typing import Final

from raftd.kv.evaluate.operations import DELETE, PUT, RANGE, Compare, Operation, Txn
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.kinds import Kind

OPERATIONS_MAX: Final = 256
"""A transaction with more compares, or more operations in a branch, would block the leader's event loop for
too long."""

_LAST_RESULT: Final[int] = rpc_pb2.Compare.NOT_EQUAL
_VALUE: Final[int] = rpc_pb2.Compare.VALUE
_LAST_TARGET: Final[int] = rpc_pb2.Compare.LEASE
_FIRST_OPERAND_FIELD: Final = 4
"""The operand fields of Compare are in the order of its targets."""
_KIND_PUT: Final = int(Kind.PUT)
_KIND_DELETE: Final = int(Kind.DELETE_RANGE)
_KIND_TXN: Final = int(Kind.TXN)
_LENGTH_DELIMITED: Final = 2
_NUMBER_BITS_MAX: Final = 63


class _Unusual(Exception):
    """The request is left to protobuf."""


class _Fields:
    """A cursor over a serialized message. A field that is not next counts as absent. Methods raise `_Unusual`
    or IndexError."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0
        self._end = len(data)
        """The end of the innermost message."""

    def has(self, field: int) -> bool:
        """True if a length-delimited field comes next."""
        return self._at < self._end and self._data[self._at] == field << 3 | _LENGTH_DELIMITED

    def number(self, field: int) -> int:
        return self._varint() if self._at < self._end and self._data[self._at] == field << 3 else 0

    def string(self, field: int) -> bytes:
        if not self.has(field):
            return b""
        size = self._varint()
        self._at += size
        return self._data[self._at - size : self._at]

    def enter(self) -> int:
        """Descend into the message in the next field. Return the argument for `leave`."""
        outer_end, size = self._end, self._varint()
        self._end = self._at + size
        return outer_end

    def leave(self, outer_end: int) -> None:
        """Return to the enclosing message. The inner one must have been read completely."""
        if self._at != self._end:
            raise _Unusual
        self._end = outer_end

    def _varint(self) -> int:
        """Return the number that follows a tag. Unlike `read_varint`, reject padded and negative ones."""
        data, at = self._data, self._at + 1
        value = byte = data[at]
        shift = 7
        while byte > 0x7F:
            at += 1
            byte = data[at]
            if not byte or shift == _NUMBER_BITS_MAX:
                raise _Unusual
            value += (byte - 1) << shift  # the -1 cancels the previous byte's continuation bit
            shift += 7
        self._at = at + 1
        return value


def _compare(fields: _Fields) -> Compare:
    result, target, key = fields.number(1), fields.number(2), fields.string(3)
    if result > _LAST_RESULT or target > _LAST_TARGET:
        raise _Unusual
    field = _FIRST_OPERAND_FIELD + target
    return Compare(
        result, target, fields.string(field) if target == _VALUE else fields.number(field), key, b""
    )


def _operation(kind: int, fields: _Fields) -> Operation:
    operation = Operation(kind, fields.string(1))
    if kind == PUT:
        operation.value = fields.string(2)
        operation.lease = fields.number(3)
        operation.prev_kv = fields.number(4) > 0
        operation.ignore_value = fields.number(5) > 0
        operation.ignore_lease = fields.number(6) > 0
    elif kind == DELETE:
        operation.prev_kv = fields.number(3) > 0
    else:
        fields.number(7)  # `serializable` has no effect in a write
    return operation


def parse_single_key_write(kind: int, request: bytes) -> Txn | None:
    """Parse a command if it writes only single keys, each once. The result says nothing about its
    validity."""
    fields = _Fields(request)
    try:
        if kind == _KIND_TXN:
            write = Txn(_compares(fields), _branch(fields, 2), _branch(fields, 3))
        elif kind in (_KIND_PUT, _KIND_DELETE):
            write = Txn([], [_operation(PUT if kind == _KIND_PUT else DELETE, fields)], [])
        else:
            return None
        fields.leave(0)  # raises unless the whole request has been read
    except _Unusual, IndexError:
        return None
    return write


def _compares(fields: _Fields) -> list[Compare]:
    compares: list[Compare] = []
    while fields.has(1) and len(compares) < OPERATIONS_MAX:
        request_end = fields.enter()
        compares.append(_compare(fields))
        fields.leave(request_end)
    return compares


def _branch(fields: _Fields, field: int) -> list[Operation]:
    operations: list[Operation] = []
    while fields.has(field) and len(operations) < OPERATIONS_MAX:
        request_end = fields.enter()
        kind = PUT if fields.has(PUT) else RANGE if fields.has(RANGE) else DELETE
        if not fields.has(kind):
            raise _Unusual
        operation_end = fields.enter()
        operations.append(_operation(kind, fields))
        fields.leave(operation_end)
        fields.leave(request_end)
    if len(operations) > 1:
        changed = [operation.key for operation in operations if operation.kind != RANGE]
        if len(set(changed)) < len(changed):
            raise _Unusual  # the rule about keys that are changed twice needs protobuf's message
    return operations
