"""`watch --refresh`, which keeps the output of a command up to date with some keys."""

import math
from collections.abc import Sequence
from typing import Final, NoReturn

import trio

from clientctl.cli.jobs.supervisor import Supervisor
from clientctl.cli.output.streams import say
from clientctl.client import Client

QUIET_S: Final = 0.25
"""A burst of changes has ended after this long without one."""
BURST_S: Final = 5.0
"""Changes that never pause delay the command for at most this long."""
RETRY_S: Final = 1.0
RETRY_MAX_S: Final = 60.0
"""The pause after a failed run doubles between these two."""


async def keep_refreshing(
    client: Client, keys: tuple[bytes, bytes], command: Sequence[str], jobs: Supervisor
) -> NoReturn:
    """Run the command now, and again after changes to the keys. Raises the client's errors only if the keys
    cannot be read at the start."""
    async with client.cache_of_range(keys) as cache:
        changes = cache.changes()
        retry_s = RETRY_S
        await anext(changes)

        async def changes_within(seconds: float) -> bool:
            with trio.move_on_after(seconds):
                await anext(changes)
                return True
            return False

        while True:
            status, problem = await jobs.run(command, {"ETCD_WATCH_REVISION": str(cache.revision)})
            if status:  # retry: an outage may be the cause, and no further change may come
                say(f"The command has failed ({problem}). It runs again in {retry_s:g} s, or after a change.")
            if await changes_within(retry_s if status else math.inf):
                with trio.move_on_after(BURST_S):
                    while await changes_within(QUIET_S):
                        pass
            retry_s = min(2 * retry_s, RETRY_MAX_S) if status else RETRY_S
