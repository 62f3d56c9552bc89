"""Limits for reads that are cheap enough to run on the event loop."""

import math
from typing import Final

from raftd.kv.mvcc.store import View
from raftd.kv.requests.ranges import KEYS_READ_TO_COUNT, is_by_key
from raftd.shared.pb import rpc_pb2

INLINE_RANGE_KEYS: Final = KEYS_READ_TO_COUNT - 1
INLINE_REPLY_BYTES: Final = 1 << 20


def inline_keys_max(view: View, request: rpc_pb2.RangeRequest) -> float:
    """Return how many keys the range may contain to be read inline; -1 if it is costly in any case."""
    # With long keys in the store, each key takes extra lookups.
    if request.revision > 0 or view.has_links or request.sort_target == rpc_pb2.RangeRequest.VALUE:
        return -1
    is_page = is_by_key(request) and 0 < request.limit <= INLINE_RANGE_KEYS
    return math.inf if is_page else INLINE_RANGE_KEYS


def is_inline_txn(request: rpc_pb2.TxnRequest) -> bool:
    """Return True if a read-only transaction reads nothing but the latest versions of a few single keys."""
    if len(request.compare) + len(request.success) + len(request.failure) > INLINE_RANGE_KEYS:
        return False
    operations = [*request.success, *request.failure]
    return not any(it.range_end for it in request.compare) and all(map(_is_get, operations))


def _is_get(operation: rpc_pb2.RequestOp) -> bool:
    request = operation.request_range
    return operation.HasField("request_range") and not request.range_end and request.revision <= 0
