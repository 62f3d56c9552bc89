"""Turns Range requests and read-only transactions into reads for the node."""

from collections.abc import Callable
from typing import Final

from raftd import config
from raftd.kv import StateMachine
from raftd.kv.limits import ADMITTED, Limits
from raftd.kv.requests.ranges import is_by_key
from raftd.kv.requests.validation import check_range, check_txn
from raftd.kv.schema.tables import Reader
from raftd.node.read import Budget, Cost, Read
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd.transactions import is_read_only, is_serializable
from raftd.shared.http2.chunks import Serialized, joined
from raftd.shared.limits import MIB, REPLY_BYTES_MAX
from raftd.shared.pb import rpc_pb2
from raftd.store import AppliedView, ReadTransaction

PAGE_WEIGHT_MIN: Final = config.PAGE_KEYS // 5
"""A page counts as at least this many keys, for its fixed cost."""


def range_read(
    state_machine: StateMachine,
    request: rpc_pb2.RangeRequest,
    user: str,
    *,
    parts: int = 1,
    large_bytes: int = config.LARGE_REPLY_BYTES,
    refuses_large: bool = False,
) -> Read[Serialized]:
    """Return the read for a user's RangeRequest. Raises Status if the request is invalid.

    A reply above `large_bytes` is refused if `refuses_large`. With several `parts` it is replaced by the
    range's split points, if there are any, so that a proxy can read the parts at different nodes.
    """
    check_range(request)
    linearizable = not request.serializable
    if not request.range_end:

        def get(reader: Reader, budget: Budget) -> Serialized:
            return b"".join(state_machine.range(reader, request, user=user))

        return Read(get, linearizable=linearizable, needs_flush=request.revision > 0)

    def execute(reader: Reader, budget: Budget, expected_bytes_max: float) -> list[bytes]:
        if parts > 1 and budget is Budget.UNLIMITED:
            assert isinstance(reader, ReadTransaction | AppliedView), "only workers have this budget"
            if split_points := state_machine.split_points(reader, request, parts, user):
                return [split_points]
        return state_machine.range(reader, request, expected_bytes_max, user, budget is Budget.INLINE)

    read = _read_of_unknown_size(execute, linearizable, large_bytes, refuses_large)
    if 0 < request.limit <= config.PAGE_KEYS and request.revision <= 0 and is_by_key(request):
        read.cost, read.weight = Cost.PAGE, max(request.limit, PAGE_WEIGHT_MIN)
    return read


def txn_read(
    state_machine: StateMachine,
    request: rpc_pb2.TxnRequest,
    user: str,
    limits: Limits = ADMITTED,
    *,
    refuses_large: bool = False,
) -> Read[Serialized]:
    """Return the read for a user's read-only TxnRequest. Raises Status if the request is invalid."""
    if not is_read_only(request):
        raise Status(errors.INVALID_ARGUMENT, "a transaction that writes is not a read")
    check_txn(request, limits)

    def execute(reader: Reader, budget: Budget, expected_bytes_max: float) -> list[bytes]:
        return state_machine.read_txn(reader, request, expected_bytes_max, user, budget is Budget.INLINE)

    return _read_of_unknown_size(
        execute, not is_serializable(request), config.LARGE_REPLY_BYTES, refuses_large
    )


def _read_of_unknown_size(
    execute: Callable[[Reader, Budget, float], list[bytes]],
    linearizable: bool,
    large_bytes: int,
    refuses_large: bool,
) -> Read[Serialized]:
    """Return a read that reports REPLY_TOO_LARGE to the client only when no larger budget is left."""
    last_budget = Budget.WORKER if refuses_large else Budget.UNLIMITED

    def run(reader: Reader, budget: Budget) -> Serialized | None:
        try:
            return joined(
                execute(
                    reader,
                    budget,
                    config.AFFORDABLE_REPLY_BYTES if budget is Budget.UNLIMITED else large_bytes,
                )
            )
        except Status as refused:
            if (refused.code, refused.text) != errors.REPLY_TOO_LARGE:
                raise
            if budget is Budget.UNLIMITED and config.AFFORDABLE_REPLY_BYTES < REPLY_BYTES_MAX:
                size = f"{config.AFFORDABLE_REPLY_BYTES / MIB:.0f} MiB, this node's limit for its memory"
                raise Status(
                    refused.code, refused.text.replace(f"{REPLY_BYTES_MAX // MIB} MiB", size)
                ) from None
            if budget is last_budget:
                raise
            return None

    return Read(run, cost=Cost.RANGE, linearizable=linearizable, needs_flush=False)
