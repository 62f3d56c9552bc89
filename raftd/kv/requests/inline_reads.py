"""Reads of so few keys that a thread may answer them for which others wait."""

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from raftd.kv.evaluate.on_apply import execute_read_txn
from raftd.kv.mvcc.store import View
from raftd.kv.requests.ranges import KEYS_READ_TO_COUNT, execute_range, is_by_key
from raftd.shared.errors import REPLY_TOO_LARGE, Status
from raftd.shared.pb import rpc_pb2

SMALL_RANGE_KEYS: Final = KEYS_READ_TO_COUNT - 1
SMALL_REPLY_BYTES: Final = 1 << 20


def execute_small_range(view: View, request: rpc_pb2.RangeRequest) -> list[bytes] | None:
    """Return what `execute_range` returns, or None if it would take long. Raises Status."""
    # Each long key has to be looked for on its path.
    if view.has_links or request.sort_target == rpc_pb2.RangeRequest.VALUE:
        return None
    is_page = is_by_key(request) and 0 < request.limit <= SMALL_RANGE_KEYS
    return _unless_large(
        partial(execute_range, view, request, keys_max=math.inf if is_page else SMALL_RANGE_KEYS)
    )


def execute_small_txn(view: View, request: rpc_pb2.TxnRequest) -> list[bytes] | None:
    """Return what `execute_read_txn` returns for a transaction that reads single keys, or None if it would
    take long, or may. Raises Status."""
    operations = [*request.success, *request.failure]
    if any(it.range_end for it in request.compare) or not all(map(_is_get, operations)):
        return None
    return _unless_large(partial(execute_read_txn, view, request))


def _is_get(operation: rpc_pb2.RequestOp) -> bool:
    its_range = operation.request_range
    return operation.HasField("request_range") and not its_range.range_end and its_range.revision <= 0


def _unless_large(answer: Callable[[int, int], list[bytes]]) -> list[bytes] | None:
    """Return the answer, which gets its bounds; None if it would exceed them. Raises Status."""
    try:
        return answer(SMALL_REPLY_BYTES, SMALL_REPLY_BYTES)
    except Status as refused:
        if (refused.code, refused.text) != REPLY_TOO_LARGE:
            raise
        return None
