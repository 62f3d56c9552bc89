"""Turns Range requests and read-only transactions into reads for the node."""

from collections.abc import Callable
from typing import Final

from raftd import config
from raftd.kv import StateMachine
from raftd.kv.limits import Limits
from raftd.kv.requests.ranges import LargeReplyExpected, has_filter, is_by_key
from raftd.kv.requests.validation import check_range, check_txn
from raftd.kv.schema.tables import Reader
from raftd.node.read import Budget, Cost, Read
from raftd.serving.frontend.parsing import CHECKED_INLINE_BYTES_MAX
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd.transactions import is_read_only, is_serializable
from raftd.shared.http2.chunks import Serialized, joined
from raftd.shared.limits import MIB, REPLY_BYTES_MAX
from raftd.shared.pb import rpc_pb2

KEYS_OF_A_SMALL_RANGE: Final = 1000
"""A range with a limit of up to this many keys is answered on a proxy's stream even if it needs a worker."""


def range_read(
    state_machine: StateMachine,
    request: rpc_pb2.RangeRequest,
    user: str,
    *,
    large_bytes: int = config.LARGE_REPLY_BYTES,
    refuses_large: bool = False,
) -> Read[Serialized]:
    """Return the read for a user's RangeRequest. Raises Status if the request is invalid.

    `refuses_large` is for a stream that a proxy's clients share: the read fails with FETCH_SEPARATELY if it
    would take long, or if its reply is above `large_bytes`.
    """
    check_range(request)
    linearizable = not request.serializable
    if not request.range_end:

        def get(reader: Reader, budget: Budget) -> Serialized:
            return b"".join(state_machine.range(reader, request, user=user))

        return Read(get, linearizable=linearizable, named_revision=request.revision)

    def execute(reader: Reader, budget: Budget, expected_bytes_max: float) -> list[bytes]:
        return state_machine.range(reader, request, expected_bytes_max, user)

    read = _read_of_unknown_size(execute, linearizable, large_bytes, refuses_large)
    if 0 < request.limit <= config.PAGE_KEYS and request.revision <= 0 and is_by_key(request):
        read.cost = Cost.SMALL
    read.named_revision = request.revision
    read.is_inline_only = refuses_large and _may_take_long(request)
    return read


def txn_read(
    state_machine: StateMachine,
    request: rpc_pb2.TxnRequest,
    user: str,
    limits: Limits,
    *,
    refuses_large: bool = False,
) -> Read[Serialized]:
    """Return the read for a user's read-only TxnRequest. Raises Status if the request is invalid."""
    if not is_read_only(request):
        raise Status(errors.INVALID_ARGUMENT, "a transaction that writes is not a read")
    check_txn(request, limits)

    def execute(reader: Reader, budget: Budget, expected_bytes_max: float) -> list[bytes]:
        return state_machine.read_txn(reader, request, expected_bytes_max, user)

    read = _read_of_unknown_size(
        execute, not is_serializable(request), config.LARGE_REPLY_BYTES, refuses_large
    )
    if request.ByteSize() > CHECKED_INLINE_BYTES_MAX:
        read.cost = Cost.SCAN  # so many operations are slow even without their rows
    if not read.linearizable:  # a serializable transaction has only ranges
        read.named_revision = max(
            [operation.request_range.revision for operation in (*request.success, *request.failure)]
        )
    read.is_inline_only = refuses_large
    return read


def _read_of_unknown_size(
    execute: Callable[[Reader, Budget, float], list[bytes]],
    linearizable: bool,
    large_bytes: int,
    refuses_large: bool,
) -> Read[Serialized]:
    """Return a read that reports REPLY_TOO_LARGE to the client only when no larger budget is left."""
    last_budget = Budget.WORKER if refuses_large else Budget.UNLIMITED

    def run(reader: Reader, budget: Budget) -> Serialized | None:
        is_unlimited = budget is Budget.UNLIMITED
        try:
            return joined(
                execute(reader, budget, config.AFFORDABLE_REPLY_BYTES if is_unlimited else large_bytes)
            )
        except LargeReplyExpected:
            if budget is not last_budget:
                return None
        if refuses_large:
            raise errors.FETCH_SEPARATELY.status()
        if config.AFFORDABLE_REPLY_BYTES < REPLY_BYTES_MAX:
            size = f"{config.AFFORDABLE_REPLY_BYTES / MIB:.0f} MiB, this node's memory limit"
            raise errors.reply_too_large(size).status()
        raise errors.REPLY_TOO_LARGE.status()

    return Read(run, cost=Cost.RANGE, linearizable=linearizable)


def _may_take_long(request: rpc_pb2.RangeRequest) -> bool:
    """Return True if the reply may contain many keys, or many may have to be scanned to find a few."""
    is_bounded = request.count_only or 0 < request.limit <= KEYS_OF_A_SMALL_RANGE
    is_latest_in_key_order = request.revision <= 0 and request.sort_target == rpc_pb2.RangeRequest.KEY
    return not (is_bounded and is_latest_in_key_order) or has_filter(request)
