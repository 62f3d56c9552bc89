"""etcd's semantics of Put, DeleteRange and Txn.

To *evaluate* a command is to compute its reply and its write set, the unconditional changes that it makes:

    txn(if mod("a") = 7 then put("a", "x", prev_kv))  ->  write set: put("a", "x") at revision 12
                                                          reply: succeeded, prev_kv = ("a", "old")

The same rules run in two places, against a different `KeySpace`: on the leader before the entry is proposed
(`raftd.kv.evaluate.on_leader`), or on every replica when it is applied (`raftd.kv.evaluate.on_apply`).

Invariants:
- All compares, nested ones too, see the state before the transaction. Operations see earlier ones' writes.
- All checks come before the first change, so a refused command changes nothing.
- Replies are encoded byte for byte as protobuf would encode them, because sessions store them and replicas
  compare their tables. A header holds the revision only; that of a nested transaction is empty, as in etcd.
"""

from collections.abc import Callable, Iterable
from operator import eq, gt, lt, ne
from typing import Any, Final

from raftd.kv.evaluate.operations import DELETE, PUT, Compare, Operation, Txn, target_field
from raftd.kv.schema.version_rows import Version, varint
from raftd.kv.schema.write_batch import Change
from raftd.shared.bulk import yield_gil
from raftd.shared.errors import KEY_NOT_FOUND, LEASE_NOT_FOUND
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import header_only

_VALUE: Final[int] = rpc_pb2.Compare.VALUE
_MISSING: Final = Version()
_TESTS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    rpc_pb2.Compare.EQUAL: eq,
    rpc_pb2.Compare.NOT_EQUAL: ne,
    rpc_pb2.Compare.GREATER: gt,
    rpc_pb2.Compare.LESS: lt,
}

_EMPTY_HEADER: Final = b"\x0a\x00"  # TxnResponse.header
_SUCCEEDED: Final = b"\x10\x01"  # TxnResponse.succeeded = true
_RESPONSES: Final = b"\x1a"  # TxnResponse.responses
_PREV_KV: Final = b"\x12"  # PutResponse.prev_kv
_DELETED: Final = b"\x10"  # DeleteRangeResponse.deleted
_PREV_KVS: Final = b"\x1a"  # DeleteRangeResponse.prev_kvs
_RESPONSE_TAGS: Final = (b"", b"\x0a", b"\x12", b"\x1a", b"\x22")
"""The tags of the fields of ResponseOp, by the kind of operation."""


class KeySpace:
    """The keys as one command sees them, its own changes included. Any method may raise to reject it."""

    def __init__(self, revision: int) -> None:
        self.base_revision = revision
        """The revision before the command."""
        self.revision = revision
        """One more than `base_revision` once the command has changed something."""
        self.changes: list[Change] = []
        """The command's write set."""

    def write(self, key: bytes, value: bytes | None, lease: int) -> None:
        """Add a put to the write set, or a delete if `value` is None."""
        self.revision = self.base_revision + 1
        self.changes.append(Change(key, self.revision, value, lease))

    def exists(self, key: bytes) -> bool:
        raise NotImplementedError

    def has_lease(self, lease: int) -> bool:
        raise NotImplementedError

    def versions(self, key: bytes, range_end: bytes) -> Iterable[tuple[bytes, Version]]:
        """Return the keys of a range with their latest versions, which will be copied into the result."""
        raise NotImplementedError

    def key_values(self, key: bytes, range_end: bytes) -> Iterable[bytes]:
        """Like `versions`, but return serialized KeyValues."""
        return [version.key_value(found_key) for found_key, version in self.versions(key, range_end)]

    def holds(self, compare: Compare) -> bool:
        raise NotImplementedError

    def admit(self, operations: list[Operation]) -> None:
        """Check the operations of the chosen branches before the first of them runs."""

    def read(self, operation: Operation) -> list[bytes]:
        """Return the serialized RangeResponse, in chunks."""
        raise NotImplementedError

    def delete_range(self, key: bytes, range_end: bytes) -> int:
        """Delete a range, which may be too large for a write set, and return the number of its keys."""
        raise NotImplementedError


def evaluate_write(operation: Operation, keys: KeySpace) -> bytes:
    """Evaluate a standalone put or delete. Return the fields of its reply that follow the header."""
    if operation.kind == DELETE:
        keys.admit([operation])
        return _delete(operation, keys)
    # etcd checks the lease first here, but the key first in a transaction.
    _check_lease(operation, keys)
    _check_key(operation, keys, None)
    return _put(operation, keys)


def evaluate_txn(txn: Txn, keys: KeySpace) -> list[bytes]:
    """Evaluate a transaction and return its serialized reply, in chunks."""
    operations: list[Operation] = []
    branch = _Branch(txn, keys, operations)
    _check_puts(operations, keys)
    keys.admit(operations)
    fields = branch.run(keys)
    return [header_only(keys.revision), *fields]


def holds(compare: Compare, version: object) -> bool:
    """Return True if a compare holds for one key's `Version` or KeyValue; None stands for a missing key."""
    if version is None:
        if compare.target == _VALUE:
            return False  # a missing key has no value, not even an empty one
        version = _MISSING  # its other fields compare as 0
    test = _TESTS.get(compare.result)
    # etcd lets a compare with an unknown operator pass.
    return test is None or test(target_field(compare.target, version), compare.operand)


class _Branch:
    """The branch that a transaction's compares select, with those of its nested transactions."""

    def __init__(self, txn: Txn, keys: KeySpace, flattened: list[Operation]) -> None:
        """Run the compares, and append the ranges, puts and deletes of all levels to `flattened`."""
        self._succeeded = all(keys.holds(compare) for compare in txn.compares)
        self._operations = txn.success if self._succeeded else txn.failure
        self._nested: list[_Branch] = []
        for operation in self._operations:
            if operation.txn is None:
                flattened.append(operation)
            else:
                yield_gil()
                self._nested.append(_Branch(operation.txn, keys, flattened))

    def run(self, keys: KeySpace) -> list[bytes]:
        """Run the operations, and return the fields of the TxnResponse that follow its header."""
        fields = [_SUCCEEDED] if self._succeeded else []
        for operation in self._operations:
            if operation.txn is not None:
                yield_gil()
                reply = [_EMPTY_HEADER, *self._nested.pop(0).run(keys)]
            elif operation.kind in (PUT, DELETE):
                after_header = _put(operation, keys) if operation.kind == PUT else _delete(operation, keys)
                reply = [header_only(keys.revision) + after_header]
            else:
                reply = keys.read(operation)
            size = sum([len(chunk) for chunk in reply])
            response_start = _RESPONSE_TAGS[operation.kind] + varint(size)
            fields.append(_RESPONSES + varint(len(response_start) + size) + response_start)
            fields += reply
        return fields


def _check_puts(operations: list[Operation], keys: KeySpace) -> None:
    deleted_from: bytes | None = None
    for operation in operations:
        if operation.kind == PUT:
            _check_key(operation, keys, deleted_from)
            _check_lease(operation, keys)
        elif operation.range_end == b"\x00":
            # This is the only kind of delete after which validation allows a put of a deleted key. etcd 3.4
            # panics if that put has ignore_value; here it is refused like any other such put of a missing
            # key.
            deleted_from = operation.key if deleted_from is None else min(deleted_from, operation.key)


def _check_key(put: Operation, keys: KeySpace, deleted_from: bytes | None) -> None:
    if put.ignore_value or put.ignore_lease:
        is_deleted = deleted_from is not None and deleted_from <= put.key
        if is_deleted or not keys.exists(put.key):
            raise KEY_NOT_FOUND.status()


def _check_lease(put: Operation, keys: KeySpace) -> None:
    if put.lease and not keys.has_lease(put.lease):
        raise LEASE_NOT_FOUND.status()


def _put(put: Operation, keys: KeySpace) -> bytes:
    value, lease = put.value, put.lease
    fields = b""
    if put.prev_kv or put.ignore_value or put.ignore_lease:
        for key, previous in keys.versions(put.key, b""):  # one version, or none
            value = previous.value if put.ignore_value else value
            lease = previous.lease if put.ignore_lease else lease
            fields = _field(_PREV_KV, previous.key_value(key)) if put.prev_kv else b""
    keys.write(put.key, value, lease)
    return fields


def _delete(delete: Operation, keys: KeySpace) -> bytes:
    previous = keys.key_values(delete.key, delete.range_end) if delete.prev_kv else ()
    fields = b"".join([_field(_PREV_KVS, key_value) for key_value in previous])
    count = 0
    if delete.range_end:
        count = keys.delete_range(delete.key, delete.range_end)
    elif keys.exists(delete.key):
        keys.write(delete.key, None, 0)
        count = 1
    return _DELETED + varint(count) + fields if count else b""


def _field(tag: bytes, message: bytes) -> bytes:
    return tag + varint(len(message)) + message
