"""The leases for one transaction of an import."""

import secrets
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from clientctl.cli.keys.bulk.calls import Calls
from clientctl.cli.output.streams import say
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.recipes.concurrent_calls import for_each
from raftd.shared import errors

IMPORT_RELEASE_S: Final = 15.0
"""How long `import` tries to revoke the leases of a failed transaction, even if it is interrupted."""


def random_lease_id() -> int:
    """Return a random lease id. All such ids have the same encoded length."""
    return 2**62 + secrets.randbits(62)


class BatchLeases:
    """One lease for each of the `ttls`. A TTL below `ttl_min_s` is raised to that."""

    def __init__(self, calls: Calls, ttls: Collection[int], ttl_min_s: int) -> None:
        # The client chooses the ids, so that a lease can be revoked even if the reply to its grant is lost.
        self.ids = {ttl: random_lease_id() for ttl in ttls}
        self._calls = calls
        self._ttl_min_s = ttl_min_s

    async def grant(self) -> None:
        await for_each(self.ids, self._grant, len(self.ids))

    async def revoke_unused(self) -> None:
        """Revoke the leases that have no key, even if the caller is being cancelled."""
        with trio.move_on_after(IMPORT_RELEASE_S, shield=True), suppress(KeyValueError):
            # A cancelled grant or transaction may still be on its way. Revoking a nonexistent lease acts as a
            # barrier, because that write is executed after them.
            with suppress(InvalidRequest):
                await self._calls.make(partial(self._calls.client.lease_revoke, random_lease_id()))
            await for_each(self.ids.values(), self._revoke_if_unused, len(self.ids))
            return
        say(f"Up to {len(self.ids)} unused leases could not be revoked; they will expire on their own.")

    async def _grant(self, ttl: int) -> None:
        grant = partial(self._calls.client.lease_grant, max(ttl, self._ttl_min_s), lease_id=self.ids[ttl])
        try:
            await self._calls.make(grant)
        except InvalidRequest as error:
            if not errors.LEASE_EXISTS.matches(error):  # an earlier attempt has succeeded
                raise

    async def _revoke_if_unused(self, lease: int) -> None:
        client, make = self._calls.client, self._calls.make
        if not (await make(partial(client.lease_time_to_live, lease, keys=True))).keys:
            with suppress(InvalidRequest):  # the lease has expired, or was never granted
                await make(partial(client.lease_revoke, lease))
