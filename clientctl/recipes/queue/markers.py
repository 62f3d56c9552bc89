"""Leases for deduplication *markers*: the keys that make a queue refuse a duplicate job for `unique_for`.

Granting a lease for each put would double its writes, so puts share a lease that lasts a little longer than
they need.
"""

import math
from copy import copy
from dataclasses import dataclass, field
from typing import Final

import trio

from clientctl.errors import NotDone, OutcomeUnknown
from clientctl.recipes.client_interface import RecipeClient
from raftd.shared import errors
from raftd.shared.tasks.future import Future

_SHARED_FRACTION: Final = 0.1
"""The fraction of `unique_for` during which further puts use the same lease."""
_USES_MAX: Final = 256
"""The most keys on one lease. With authentication, a server checks the permission for every key of a lease
whenever another key is attached."""


@dataclass(slots=True)
class _SharedLease:
    """A lease that puts can share even before it has been granted. `grant` resolves to the lease's id, to the
    error, or to 0 if the grant was cancelled."""

    usable_until: float
    grant: Future[int | NotDone] = field(default_factory=Future)
    uses: int = 0


class MarkerLeases:
    """The leases of one client, by the name of the queue and `unique_for`."""

    def __init__(self, client: RecipeClient) -> None:
        self._client = client
        self._leases: dict[tuple[bytes, float], _SharedLease] = {}

    async def get(self, queue: bytes, seconds: float, timeout_s: float | None) -> int:
        """Return a lease that lasts at least `seconds` from now."""
        deadline = math.inf if timeout_s is None else trio.current_time() + timeout_s
        while True:
            now = trio.current_time()
            lease = self._leases.get((queue, seconds))
            is_new = lease is None or now >= lease.usable_until or lease.uses >= _USES_MAX
            if lease is None or is_new:
                self._leases = {key: other for key, other in self._leases.items() if now < other.usable_until}
                lease = self._leases[queue, seconds] = _SharedLease(now + seconds * _SHARED_FRACTION)
            lease.uses += 1
            if is_new:
                await self._grant(lease, seconds, None if timeout_s is None else max(0.0, deadline - now))
            granted = lease.grant.value or await lease.grant.wait(deadline)
            if granted is None:
                raise NotDone(*errors.TIMEOUT)
            if isinstance(granted, NotDone):
                raise copy(granted)
            if granted:  # 0 means that the grant was cancelled, so try again
                return granted

    async def _grant(self, lease: _SharedLease, seconds: float, timeout_s: float | None) -> None:
        granted: int | NotDone = 0
        try:
            ttl = math.ceil(seconds + seconds * _SHARED_FRACTION)
            granted = (await self._client.lease_grant(ttl, timeout=timeout_s)).ID
        except OutcomeUnknown as error:  # the job is certainly not added
            granted = NotDone.from_status(error.as_status())
        except NotDone as error:
            granted = error
        finally:
            if not granted or isinstance(granted, NotDone):
                lease.usable_until = -math.inf
            lease.grant.set(granted)

    def forget(self, queue: bytes, seconds: float) -> None:
        """Stop using a lease that has ended early, such as by a restore."""
        self._leases.pop((queue, seconds), None)
