"""Writes the keys that a run will read, overwriting whatever earlier runs have left."""

from collections.abc import Callable
from functools import partial

import trio

from bench.config import FILL_BATCH_BYTES, FILL_BATCH_KEYS, FILL_WRITERS
from bench.flags import first_error
from bench.generator.endpoint_check import NoServer
from bench.generator.keys import key_at
from bench.generator.workload import Workload
from clientctl.client import Client
from clientctl.errors import KeyValueError
from clientctl.requests import compare, put_request, range_request, txn_request

FILLER = b"v"
"""The byte that values consist of. etcdload writes the same, so its puts do not force another preload."""


async def fill(
    workload: Workload,
    on_batch: Callable[[int], None] | None = None,
    key_of: Callable[[int], bytes] | None = None,
) -> int:
    """Make sure that every key of the key space exists, with a value of the workload's size, and return how
    many were written. `on_batch` receives the number of keys in each finished batch. Raises NoServer."""
    batch = max(1, min(FILL_BATCH_KEYS, FILL_BATCH_BYTES // max(1, workload.value_size)))
    key_of = key_of or partial(key_at, prefix=workload.key_prefix)
    firsts = iter(range(0, workload.key_space, batch))
    value = FILLER * workload.value_size
    written = 0

    async def write(client: Client) -> None:
        nonlocal written
        # The writers share the iterator: each takes the next batch.
        for first in firsts:
            keys = [key_of(index) for index in range(first, min(first + batch, workload.key_space))]
            if not await _all_hold(client, keys, value):
                await client.execute_txn(txn_request([], [put_request(key, value) for key in keys]))
                written += len(keys)
            if on_batch is not None:
                on_batch(len(keys))

    failure: str | None = None
    try:
        # The client library falls back to etcd's calls automatically.
        async with workload.credentials.client(workload.endpoints, workload.timeout_s) as client:
            async with trio.open_nursery() as nursery:
                for _ in range(FILL_WRITERS):
                    nursery.start_soon(write, client)
    except* KeyValueError as group:
        failure = first_error(group)
    if failure is not None:
        raise NoServer(f"could not preload the keys: {failure}")
    return written


async def _all_hold(client: Client, keys: list[bytes], value: bytes) -> bool:
    """True if these consecutive keys all have `value`. The server compares, since the values that an earlier
    run has left may be too large for a reply."""
    end = keys[-1] + b"\0"
    is_equal = compare(keys[0], "value", "=", value)
    is_equal.range_end = end
    reply = await client.execute_txn(txn_request([is_equal], [range_request(keys[0], end, count_only=True)]))
    return reply.succeeded and reply.responses[0].response_range.count == len(keys)
