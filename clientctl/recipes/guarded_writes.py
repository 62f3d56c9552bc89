"""Writes many keys in transactions whose conditions, the *guards*, protect the changes of other writers.

`import`, `undelete` and the mirror each choose their own guards. This module deals with what they have in
common: guards that fail, and requests that exceed the server's limits.
"""

from collections.abc import Awaitable, Callable, Sequence

from clientctl.client import Client
from clientctl.errors import InvalidRequest, NotDone
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import TxnRequest, TxnResponse


async def write_in_batches[Item](
    items: Sequence[Item],
    try_write: Callable[[Sequence[Item]], Awaitable[Sequence[Item]]],
    *,
    attempts_max: int,
) -> list[Item]:
    """Write the items in order, in as few transactions as possible. Return those that could not be written.

    `try_write` sends one transaction for a batch, and returns the items that remain to be written. These are
    split in half and tried again, so that a contended key does not hold up the others. The same happens if a
    batch exceeds the server's limits. A single item is given up after `attempts_max` attempts of its own.
    """
    if len(items) == 1:
        for _ in range(attempts_max):
            if not await try_write(items):
                return []
        return list(items)
    try:
        remaining = await try_write(items)
    except (NotDone, Status) as refusal:  # a proxy that executes the requests itself raises Status
        if not may_exceed_a_limit(refusal):
            raise
        remaining = items
    given_up: list[Item] = []
    for half in halves(remaining):
        given_up += await write_in_batches(half, try_write, attempts_max=attempts_max)
    return given_up


async def execute_guarded(client: Client, request: TxnRequest) -> TxnResponse:
    """Like `client.execute_txn`, but it can write every value that a plain put can.

    A put of nearly the maximum size leaves no room for guards. In that case they are checked just before the
    put, so only a write between these two calls goes unnoticed.
    """
    try:
        return await client.execute_txn(request)
    except NotDone as refusal:
        is_single_put = len(request.success) == 1 and request.success[0].HasField("request_put")
        if not (is_single_put and _is_too_large(refusal)):
            raise
    try:
        checked = await client.execute_txn(TxnRequest(compare=request.compare, failure=request.failure))
        if not checked.succeeded:
            return checked
    except NotDone as refusal:
        # If the key itself is that large, no guard can name it.
        if not _is_too_large(refusal):
            raise
    written = await client.execute_put(request.success[0].request_put)
    return TxnResponse(header=written.header, succeeded=True)


def may_exceed_a_limit(refusal: NotDone | Status) -> bool:
    """True if the server might accept a request with fewer keys."""
    is_full = errors.NO_SPACE.matches(refusal)
    return refusal.code in (errors.INVALID_ARGUMENT, errors.RESOURCE_EXHAUSTED) and not is_full


def halves[Item](items: Sequence[Item]) -> list[Sequence[Item]]:
    """Split the items in the middle, and leave out empty halves."""
    middle = len(items) // 2
    return [half for half in (items[:middle], items[middle:]) if half]


def _is_too_large(refusal: NotDone) -> bool:
    # A server's gRPC layer has a size limit of its own.
    is_refused_by_grpc = isinstance(refusal, InvalidRequest) and refusal.code == errors.RESOURCE_EXHAUSTED
    return is_refused_by_grpc or errors.REQUEST_TOO_LARGE.matches(refusal)
