"""Revokes the leases that their holders no longer need, and keeps retrying while the cluster is down.

Leases do not count down without a leader, and a new leader extends them. If such a lease were left to expire,
its lock would stay taken for up to its TTL after the outage.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from clientctl.config import LeaseLimits
from clientctl.errors import InvalidRequest
from clientctl.recipes.outages import Outages


class Revocations:
    """The pending revocations of one client. Each is a task in the nursery that `nursery` returns, and ends
    with the client."""

    def __init__(
        self,
        revoke: Callable[[int], Awaitable[object]],
        nursery: Callable[[], trio.Nursery],
        limits: LeaseLimits,
        outages: Outages,
    ) -> None:
        self._outages = outages
        self._revoke = revoke
        self._nursery = nursery
        self._limits = limits
        self._pending: dict[int, trio.Event] = {}

    async def give_up(self, lease_id: int) -> None:
        """Revoke a lease, even if the caller is being cancelled. If no server answers in time, return and
        continue in the background."""
        if lease_id not in self._pending:
            self._nursery().start_soon(self._run, lease_id)
            self._pending[lease_id] = trio.Event()
        with trio.move_on_after(self._limits.release_timeout_s, shield=True):
            await self.settled(lease_id)

    async def settled(self, lease_id: int) -> None:
        """Wait until no revocation of this lease is pending."""
        if lease_id in self._pending:
            await self._pending[lease_id].wait()

    async def _run(self, lease_id: int) -> None:
        try:
            # Stop if the lease has ended already, if this user may no longer revoke it, or if the client is
            # closed.
            with suppress(InvalidRequest, trio.ClosedResourceError):
                await self._outages.retry_until_done(partial(self._revoke, lease_id))
        finally:
            self._pending.pop(lease_id).set()
