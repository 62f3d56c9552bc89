"""Leases that expire jobs' deduplication markers.

A lease for each put would cost it another write, so puts share one that lasts a little longer than they need.
"""

import math
from dataclasses import dataclass
from typing import Final

import trio

from clientctl.errors import NotDone, OutcomeUnknown
from clientctl.recipes.client_interface import RecipeClient

_SHARED_FRACTION: Final = 0.1
"""The fraction of `unique_for` during which further puts use the same lease."""
_USES_MAX: Final = 256
"""With users, a server checks the permission for every key of a lease whenever another one is attached."""


@dataclass(slots=True)
class _SharedLease:
    id: int
    usable_until: float
    uses: int = 0


class MarkerLeases:
    """The leases of one client, by the name of the queue and `unique_for`."""

    def __init__(self, client: RecipeClient) -> None:
        self._client = client
        self._leases: dict[tuple[bytes, float], _SharedLease] = {}

    async def get(self, queue: bytes, seconds: float, timeout_s: float | None) -> int:
        """Return a lease that lasts at least `seconds` from now."""
        now, shared_s = trio.current_time(), seconds * _SHARED_FRACTION
        lease = self._leases.get((queue, seconds))
        if lease is None or now >= lease.usable_until or lease.uses >= _USES_MAX:
            try:
                grant = await self._client.lease_grant(math.ceil(seconds + shared_s), timeout=timeout_s)
            except OutcomeUnknown as error:  # the job is certainly not added
                raise NotDone.from_status(error.as_status()) from error
            self._leases = {key: other for key, other in self._leases.items() if now < other.usable_until}
            lease = self._leases[queue, seconds] = _SharedLease(grant.ID, now + shared_s)
        lease.uses += 1
        return lease.id

    def forget(self, queue: bytes, seconds: float) -> None:
        """Stop using a lease that has ended early, such as by a restore."""
        self._leases.pop((queue, seconds), None)
