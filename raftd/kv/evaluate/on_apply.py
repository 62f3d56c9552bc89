"""Evaluates commands against the tables: writes that the leader could not evaluate, and read-only
transactions."""

import math
from collections.abc import Iterable
from typing import Final

from raftd.kv.evaluate.operations import DELETE, PUT, Compare, Operation, txn_of
from raftd.kv.evaluate.read_budget import ReadBudget
from raftd.kv.evaluate.rules import KeySpace, evaluate_txn, evaluate_write, holds
from raftd.kv.limits import Limits
from raftd.kv.mvcc.store import MvccStore, View
from raftd.kv.requests.ranges import execute_range
from raftd.kv.schema.version_rows import Version, version_of
from raftd.shared.bulk import in_batches, yield_gil
from raftd.shared.errors import COMPACTED, FUTURE_REVISION
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import header_only

WRITE_BATCH_KEYS: Final = 1024
"""Changes that are passed to the tables in one call; more would hold the GIL for too long."""
SMALL_RANGE_KEYS: Final = 32
"""A delete of a range with up to this many keys is buffered as deletes of single keys."""


def apply_write(store: MvccStore, operation: Operation, limits: Limits) -> bytes:
    """Apply a standalone put or delete and return its reply. Raises Status, with nothing written."""
    keys = _StandaloneKeySpace(store, limits, limits.eager_delete_keys_max)
    fields = evaluate_write(operation, keys)
    keys.write_pending()
    return header_only(keys.revision) + fields


def apply_txn(store: MvccStore, request: rpc_pb2.TxnRequest, limits: Limits) -> bytes:
    """Apply a validated transaction and return its reply. Raises Status, with nothing written."""
    # A range tombstone takes a revision of its own, so a transaction deletes eagerly.
    keys = _StoreKeySpace(store, limits, math.inf)
    reply = evaluate_txn(txn_of(request), keys)
    keys.write_pending()
    return b"".join(reply)


def execute_read_txn(
    view: View, request: rpc_pb2.TxnRequest, bytes_max: float, expected_bytes_max: float
) -> list[bytes]:
    """Return the reply to a read-only transaction, in chunks. The limits are those of `execute_range`, for
    all its ranges together. Raises Status."""
    return evaluate_txn(txn_of(request), _ViewKeySpace(view, bytes_max, expected_bytes_max))


class _ViewKeySpace(KeySpace):
    """The part of `KeySpace` that read-only transactions need."""

    def __init__(self, view: View, bytes_max: float, expected_bytes_max: float) -> None:
        super().__init__(view.revision)
        self._view = view
        self._bytes_left = bytes_max
        self._expected_bytes_left = expected_bytes_max

    def holds(self, compare: Compare) -> bool:
        key_values = self._view.key_values(compare.key, compare.range_end)
        return holds(compare, next(key_values, None)) and all(holds(compare, other) for other in key_values)

    def admit(self, operations: list[Operation]) -> None:
        for operation in operations:
            revision = 0 if operation.request is None else operation.request.revision
            if revision > self._view.revision:
                raise FUTURE_REVISION.status()
            # Unlike a standalone Range, this also refuses a revision below -1, which is the compacted
            # revision of a store that was never compacted.
            if revision != 0 and revision < self._view.compacted_revision:
                raise COMPACTED.status()

    def read(self, operation: Operation) -> list[bytes]:
        assert operation.request is not None, "only the leader's parser makes gets without a request"
        reply = execute_range(self._view, operation.request, self._bytes_left, self._expected_bytes_left)
        size = sum(map(len, reply))
        self._bytes_left -= size
        self._expected_bytes_left -= size
        return reply


class _StoreKeySpace(_ViewKeySpace):
    """The key space of a write at apply time. It buffers the write set until the command reads again, because
    writing puts in a batch costs a fifth of writing them one by one. The command holds up all later commands,
    so its reads have a budget."""

    def __init__(self, store: MvccStore, limits: Limits, eager_delete_max: float) -> None:
        super().__init__(store, math.inf, math.inf)
        self._store = store
        self._budget = ReadBudget(store, limits)
        self._eager_delete_max = eager_delete_max
        self._deleted: set[bytes] = set()
        """The keys in `changes` that deletes of ranges have added."""

    def write_pending(self) -> None:
        if self.changes:
            for changes in in_batches(self.changes, WRITE_BATCH_KEYS):
                self._store.write_in_revision(changes)
            self.changes = []
            self._deleted.clear()

    def exists(self, key: bytes) -> bool:
        self.write_pending()
        return self._store.exists(key)

    def has_lease(self, lease: int) -> bool:
        return self._store.lease_exists(lease)

    def versions(self, key: bytes, range_end: bytes) -> Iterable[tuple[bytes, Version]]:
        self.write_pending()
        for key_value in self._store.key_values(key, range_end):
            yield key_value.key, version_of(key_value)

    def key_values(self, key: bytes, range_end: bytes) -> Iterable[bytes]:
        self.write_pending()
        return self._store.serialized(key, range_end)

    def holds(self, compare: Compare) -> bool:
        self._budget.compare(compare)
        return super().holds(compare)

    def admit(self, operations: list[Operation]) -> None:
        super().admit(operations)
        for operation in operations:
            yield_gil()
            if operation.kind == PUT:
                self._budget.put(operation)
            elif operation.kind == DELETE:
                self._budget.delete_range(operation)
            elif operation.request is not None:
                self._budget.range(operation.request)

    def read(self, operation: Operation) -> list[bytes]:
        self.write_pending()
        return super().read(operation)

    def delete_range(self, key: bytes, range_end: bytes) -> int:
        # The deletes of small ranges are buffered, and written together. That halves the time of a
        # transaction with 128 such ranges. The store must first have any other buffered change, because
        # its key may lie in this range.
        has_other_changes = len(self.changes) > len(self._deleted)
        if has_other_changes or len(self.changes) > WRITE_BATCH_KEYS:
            self.write_pending()
        few = self._store.few_rows(key, range_end, int(min(SMALL_RANGE_KEYS, self._eager_delete_max)))
        if few is not None:
            live = [found for found in few if found not in self._deleted]
            self._deleted.update(live)
            for found in live:
                self.write(found, None, 0)
            return len(live)
        self.write_pending()
        count = self._store.delete_range(key, range_end, self._eager_delete_max)
        self.revision = self._store.revision
        return count


class _StandaloneKeySpace(_StoreKeySpace):
    """The key space of a standalone put or delete. Such a delete reads its reply before it changes anything,
    so it can be charged while it reads instead of in advance. That saves reading everything twice."""

    def admit(self, operations: list[Operation]) -> None:
        pass

    def key_values(self, key: bytes, range_end: bytes) -> Iterable[bytes]:
        return self._budget.read_previous(key, range_end)
