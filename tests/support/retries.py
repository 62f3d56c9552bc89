"""Retries a write that has happened, as a client does whose reply was lost."""

from clientctl.client import Client
from tests.support.waiting import BOUND_S


async def overwrite_and_retry(address, key):
    """Send the same numbered put twice. Its reply has the key's previous value."""
    async with Client([address], timeout=BOUND_S) as first, Client([address], timeout=BOUND_S) as retrying:
        await first.put(key, "small", prev_kv=True)
        retrying.continue_session(first._session.id)
        await retrying.put(key, "small", prev_kv=True)
