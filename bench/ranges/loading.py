"""Bulk-loads a database with transactions of many puts, as when restoring a dump."""

from collections.abc import Callable

import trio

from bench.config import (
    FILL_WRITERS,
    RANGES_LOAD_ATTEMPTS,
    RANGES_LOAD_BYTES,
    RANGES_LOAD_PAUSE_S,
    RANGES_LOAD_PUTS,
)
from bench.ranges.database import Database
from clientctl.connection.link import KV
from raftd.shared.errors import DEADLINE_EXCEEDED, UNAVAILABLE, Status
from raftd.shared.pb.rpc_pb2 import TxnRequest, TxnResponse

_TRANSIENT = (UNAVAILABLE, DEADLINE_EXCEEDED)
"""Codes of transient errors, such as during an election. The puts are safe to retry."""


async def load(database: Database, value_size: int, on_written: Callable[[int], None]) -> float:
    """Write all keys, and return the elapsed seconds. `on_written` is called after each transaction. Raises
    Status."""
    size = max(1, min(RANGES_LOAD_PUTS, RANGES_LOAD_BYTES // max(1, value_size)))
    batches = iter(range(first, min(first + size, database.keys)) for first in range(0, database.keys, size))
    refusals: list[Status] = []

    async def write(nursery: trio.Nursery) -> None:
        # The writers share the iterator: each takes the next batch.
        for indexes in batches:
            try:
                await _put(database, database.puts(indexes))
            except Status as status:
                refusals.append(status)
                nursery.cancel_scope.cancel()
                return
            on_written(len(indexes))

    begin = trio.current_time()
    first = await _put(database, database.puts(next(batches)))
    database.first_revision = first.header.revision
    async with trio.open_nursery() as nursery:
        for _ in range(FILL_WRITERS):
            nursery.start_soon(write, nursery)
    if refusals:
        raise refusals[0]
    return trio.current_time() - begin


async def _put(database: Database, request: TxnRequest) -> TxnResponse:
    """Execute a transaction, retrying transient errors. Raises Status."""
    for attempt in range(1, RANGES_LOAD_ATTEMPTS + 1):
        try:
            reply: TxnResponse = await database.call(KV["Txn"], request)
            return reply
        except Status as status:
            if status.code not in _TRANSIENT or attempt == RANGES_LOAD_ATTEMPTS:
                raise
            await trio.sleep(RANGES_LOAD_PAUSE_S)
    raise AssertionError("the last attempt returns or raises")
