"""Waiting in `lock` and `elect`: the time limit, and the message that names the current holder."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Final

import trio

from clientctl.cli.output.quoting import quoted
from clientctl.cli.output.streams import say
from clientctl.cli.output.tables import printable
from clientctl.client import Client
from clientctl.errors import KeyValueError, WaitTimeout
from clientctl.recipes.holders import holder_in
from raftd.shared.etcd import lock_recipe
from raftd.shared.pb.kv_pb2 import KeyValue

ANNOUNCE_AFTER_S: Final = 0.2
"""A wait is announced after this long. A shorter wait is worth neither a message nor the call that finds the
holder."""


class WaitExpired(Exception):
    """Somebody else was still ahead when --wait ran out."""


@asynccontextmanager
async def after_wait[Value](
    block: AbstractAsyncContextManager[Value], client: Client, name: bytes, what: str, *, is_quiet: bool
) -> AsyncIterator[Value]:
    """Enter `block`, which waits for `what`. Unless `is_quiet`, say once who holds it. Raises `WaitExpired`
    if the block's timeout passes."""
    announcement_scope = trio.CancelScope()
    holder = ""

    async def announce() -> None:
        nonlocal holder
        with announcement_scope:
            await trio.sleep(ANNOUNCE_AFTER_S)
            if holder := await _holder_of(client, name):
                say(f"Waiting for {what}, which is held by {holder}.")

    async with AsyncExitStack() as stack:
        try:
            if not is_quiet:
                client.queue_entries.nursery().start_soon(announce)
            value = await stack.enter_async_context(block)
        except WaitTimeout as timeout:
            if timeout.cause is not None:  # the cluster has not answered, so the lock may well be free
                raise
            announcement_scope.cancel()
            # Do not name a holder that has been announced already.
            other = "" if holder else await _holder_of(client, name)
            raise WaitExpired(f"the wait timed out: {what} is held by {other or 'another client'}") from None
        finally:
            announcement_scope.cancel()
        yield value


async def _holder_of(client: Client, name: bytes) -> str:
    """Describe the other client that is first in line; "" if there is none, or if that cannot be read."""
    with suppress(KeyValueError):  # the wait itself reports such an error
        pairs = (await client.execute_range(lock_recipe.first(name))).kvs
        if pairs and pairs[0].key not in client.queue_entries.by_key:
            return _described(pairs[0])
    return ""


def _described(first: KeyValue) -> str:
    holder = holder_in(first.value)
    return printable(str(holder).encode(errors="replace")) if holder else quoted(first.key)
