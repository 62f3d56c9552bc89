"""`lock --min-hold`, which keeps a lock after its process has exited.

A second lease is granted when the lock is taken, and is never renewed. When the command ends, the lock's key
is attached to the second lease, unless that lease has already expired. The key keeps its create revision, and
so its place before all waiters.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from clientctl.cli.output.streams import say
from clientctl.client import Client
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.lock import Lock
from clientctl.requests import put_request
from raftd.shared import errors
from raftd.shared.etcd.lock_recipe import lingering_lease


@asynccontextmanager
async def held_for_at_least(client: Client, lock: Lock, value: bytes, seconds: int) -> AsyncIterator[None]:
    """Keep `lock` for at least `seconds`, even after the block has ended. Enter this as soon as the lock is
    held. `value` is the value of the lock's key. Raises the client's errors."""
    lease_id = lingering_lease(lock.lease.id)
    try:
        await client.outages.retry_until_done(lambda: client.lease_grant(seconds, lease_id=lease_id))
    except InvalidRequest as error:
        if not errors.LEASE_EXISTS.matches(error):  # an earlier attempt succeeded, but its reply was lost
            raise
    try:
        yield
    finally:
        with trio.move_on_after(lock.lease.remaining_s, shield=True) as waiting:
            problem = await _move_key(client, lock, value, lease_id)
        if waiting.cancelled_caught or problem:
            reason = "no server has answered" if waiting.cancelled_caught else problem
            say(f"Warning: the lock may be released before --min-hold has passed: {reason}")


async def _move_key(client: Client, lock: Lock, value: bytes, lease_id: int) -> str:
    """Attach the lock's key to the second lease. Return an error text, or "" if that has worked or is no
    longer needed."""
    put = put_request(lock.key, value, lease=lease_id)
    try:
        await client.outages.retry_until_done(lambda: client.txn([lock.held], [put]))
    except KeyValueError as error:
        return "" if errors.LEASE_NOT_FOUND.matches(error) else error.text
    return ""
