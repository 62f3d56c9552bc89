"""Writes of single keys, which a leader can decide: puts, deletes, and transactions of both and of gets.

They are read here and not by protobuf, whose objects took 20 µs for one of Kubernetes' updates, as much as
all the rest of its way through the leader. Only valid requests in the usual encoding are read: fields in the
order of their numbers, and numbers that are not negative. Everything else is left to protobuf and to
`raftd.kv.requests.validation`, and is executed by each node.
"""

from typing import Final

from raftd.shared.pb import rpc_pb2
from raftd.shared.session_stream.kinds import Kind

OPERATIONS_MAX: Final = 256
"""A transaction with more compares, or more operations in a branch, is not read: the leader's Trio thread has
other work."""

# The fields of `RequestOp`, and likewise of `ResponseOp`.
GET: Final = 1
PUT: Final = 2
DELETE: Final = 3

_LAST_RESULT: Final[int] = rpc_pb2.Compare.NOT_EQUAL
_VERSION: Final[int] = rpc_pb2.Compare.VERSION
_CREATE: Final[int] = rpc_pb2.Compare.CREATE
_MOD: Final[int] = rpc_pb2.Compare.MOD
_VALUE: Final[int] = rpc_pb2.Compare.VALUE
_LEASE: Final[int] = rpc_pb2.Compare.LEASE
_KIND_PUT: Final = int(Kind.PUT)
_KIND_DELETE: Final = int(Kind.DELETE_RANGE)
_KIND_TXN: Final = int(Kind.TXN)
_LENGTH_DELIMITED: Final = 2
_NUMBER_BITS_MAX: Final = 63


class _Unusual(Exception):
    """The request is left to protobuf."""


class _Fields:
    """Reads a serialized message from its beginning to its end. A field that does not come next is absent.
    The methods raise `_Unusual` and IndexError."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0
        self._end = len(data)
        """That of the innermost message."""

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
        """Go on with the message in the next field. Return what `leave` needs."""
        outer_end, size = self._end, self._varint()
        self._end = self._at + size
        return outer_end

    def leave(self, outer_end: int) -> None:
        """Go on behind a message, all of which must have been read."""
        if self._at != self._end:
            raise _Unusual
        self._end = outer_end

    def _varint(self) -> int:
        """Return the number behind a tag. Unlike `read_varint`, it takes no padded or negative one."""
        data, at = self._data, self._at + 1
        value = byte = data[at]
        shift = 7
        while byte > 0x7F:
            at += 1
            byte = data[at]
            if not byte or shift == _NUMBER_BITS_MAX:
                raise _Unusual
            value += (byte - 1) << shift  # less the bit of the byte before, which said that this one follows
            shift += 7
        self._at = at + 1
        return value


class Compare:
    """etcd's Compare of one key. The operands of other targets are 0 or empty."""

    version = 0
    create_revision = 0
    mod_revision = 0
    lease = 0
    value = b""

    def __init__(self, fields: _Fields) -> None:
        self.result = fields.number(1)
        self.target = fields.number(2)
        self.key = fields.string(3)
        if not self.key or self.result > _LAST_RESULT:
            raise _Unusual
        if self.target == _VERSION:
            self.version = fields.number(4)
        elif self.target == _CREATE:
            self.create_revision = fields.number(5)
        elif self.target == _MOD:
            self.mod_revision = fields.number(6)
        elif self.target == _VALUE:
            self.value = fields.string(7)
        elif self.target == _LEASE:
            self.lease = fields.number(8)
        else:
            raise _Unusual


class Operation:
    """A GET, PUT or DELETE of one key, with the fields of etcd's request."""

    value = b""
    lease = 0
    prev_kv = False
    ignore_value = False
    ignore_lease = False

    def __init__(self, kind: int, fields: _Fields) -> None:
        self.kind = kind
        self.key = fields.string(1)
        if kind == PUT:
            self.value = fields.string(2)
            self.lease = fields.number(3)
            self.prev_kv = fields.number(4) > 0
            self.ignore_value = fields.number(5) > 0
            self.ignore_lease = fields.number(6) > 0
        elif kind == DELETE:
            self.prev_kv = fields.number(3) > 0
        else:
            fields.number(7)  # `serializable` means nothing in a write
        if not self.key or (self.ignore_value and self.value) or (self.ignore_lease and self.lease):
            raise _Unusual


class KeyWrite:
    """A transaction; or one operation alone, which is `success`."""

    def __init__(self, compares: list[Compare], success: list[Operation], failure: list[Operation]) -> None:
        self.compares = compares
        self.success = success
        self.failure = failure

    @property
    def operations(self) -> int:
        """The number that etcd's --max-txn-ops bounds."""
        return max(len(self.compares), len(self.success), len(self.failure))


def key_write(kind: int, request: bytes) -> KeyWrite | None:
    """Return what a command asks for, if it is a valid write of single keys; its size is not checked. None
    says nothing about the command."""
    fields = _Fields(request)
    try:
        if kind == _KIND_TXN:
            write = KeyWrite(_compares(fields), _branch(fields, 2), _branch(fields, 3))
        elif kind in (_KIND_PUT, _KIND_DELETE):
            write = KeyWrite([], [Operation(PUT if kind == _KIND_PUT else DELETE, fields)], [])
        else:
            return None
        fields.leave(0)
    except (_Unusual, IndexError):
        return None
    return write


def _compares(fields: _Fields) -> list[Compare]:
    compares: list[Compare] = []
    while fields.has(1) and len(compares) < OPERATIONS_MAX:
        request_end = fields.enter()
        compares.append(Compare(fields))
        fields.leave(request_end)
    return compares


def _branch(fields: _Fields, field: int) -> list[Operation]:
    operations: list[Operation] = []
    while fields.has(field) and len(operations) < OPERATIONS_MAX:
        request_end = fields.enter()
        kind = PUT if fields.has(PUT) else GET if fields.has(GET) else DELETE
        if not fields.has(kind):
            raise _Unusual
        operation_end = fields.enter()
        operations.append(Operation(kind, fields))
        fields.leave(operation_end)
        fields.leave(request_end)
    if len(operations) > 1:
        changed = [operation.key for operation in operations if operation.kind != GET]
        if len(set(changed)) < len(changed):
            raise _Unusual  # etcd refuses that, unless both are deletes
    return operations
