"""The leases that a mirror holds at its destination, one for each lease of the source.

They have ids of their own: the destination may be the source, or have a lease with the original's id. One is
renewed only after the source has confirmed the original, so it outlives that, or the mirror, by at most its
TTL.
"""

import heapq
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

import trio

from clientctl.client import Client
from clientctl.config import MirrorLimits
from clientctl.errors import InvalidRequest
from clientctl.recipes.concurrent_calls import for_each
from clientctl.requests import put_request
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import DeleteRangeRequest, PutRequest

Change = PutRequest | DeleteRangeRequest
"""A change to a single key."""

_RENEWAL_SHARE = 1 / 3
"""A copy is renewed after this share of its TTL."""


class _Retry(Protocol):
    async def __call__[Value](self, side: str, operate: Callable[[], Awaitable[Value]]) -> Value: ...


class _Renewal(NamedTuple):
    due_at: float
    original: int
    copy: int


class LeaseCopies:
    """`retry` makes each call. The methods raise what it raises."""

    def __init__(self, source: Client, destination: Client, retry: _Retry, limits: MirrorLimits) -> None:
        self._source = source
        self._destination = destination
        self._retry = retry
        self._limits = limits
        self._copies: dict[int, int] = {}
        """The id of each copy, by that of its original."""
        self._renewals: list[_Renewal] = []
        self._sleep = trio.CancelScope()
        self._expired: set[int] = set()
        self._has_expired = trio.Event()

    async def write(
        self, changes: Sequence[Change], write: Callable[[Sequence[Change]], Awaitable[None]]
    ) -> None:
        """Call `write` with these changes, whose leases are the source's, attached to the copies instead."""
        originals = {change.lease for change in changes if isinstance(change, PutRequest)} - {0}
        while originals:
            copies = await self._copies_of(originals)
            try:
                await write([_attached(change, copies) for change in changes])
                return
            except InvalidRequest as error:
                if not errors.LEASE_NOT_FOUND.matches(error):
                    raise
            # A copy has expired while the destination was out of reach.
            await self._for_each(copies.items(), lambda pair: self._renew(*pair))
            await trio.sleep(self._limits.pause_min_s)
        await write(changes)

    async def keep_alive(self) -> None:
        """Renew each copy for as long as its original lasts, until cancelled."""
        while True:
            with trio.move_on_at(self._renewals[0].due_at if self._renewals else math.inf) as self._sleep:
                await trio.sleep_forever()
            due: list[_Renewal] = []
            while self._renewals and self._renewals[0].due_at <= trio.current_time():
                due.append(heapq.heappop(self._renewals))
            await self._for_each(due, self._renew_in_turn)

    async def expired(self) -> set[int]:
        """Wait until copies have expired before their originals, and return the ids of those originals."""
        await self._has_expired.wait()
        expired, self._expired, self._has_expired = self._expired, set(), trio.Event()
        return expired

    async def _copies_of(self, originals: set[int]) -> dict[int, int]:
        copies = {original: self._copies[original] for original in originals if original in self._copies}

        async def add(original: int) -> None:
            if ttl_s := await self._ttl_of(original):
                copies[original] = self._copies[original] = await self._grant(ttl_s)
                self._schedule(original, copies[original], ttl_s)

        await self._for_each(originals - copies.keys(), add)
        if ended := originals - copies.keys():
            copies |= dict.fromkeys(ended, await self._grant(self._limits.ended_ttl_s))
        return copies

    async def _renew_in_turn(self, renewal: _Renewal) -> None:
        if ttl_s := await self._renew(renewal.original, renewal.copy):
            self._schedule(renewal.original, renewal.copy, ttl_s)

    async def _renew(self, original: int, copy: int) -> int:
        """Renew a copy, and return its TTL. If it or its original has ended, forget it and return 0."""
        if self._copies.get(original) != copy:
            return 0
        if await self._ttl_of(original):
            reply = await self._retry("destination", partial(self._destination.lease_keep_alive, copy))
            if reply.TTL > 0:
                return reply.TTL
            self._expired.add(original)
            self._has_expired.set()
        if self._copies.get(original) == copy:
            del self._copies[original]
        return 0

    async def _ttl_of(self, original: int) -> int:
        """Return the TTL that a lease of the source was granted; 0 if it has ended."""
        reply = await self._retry("source", partial(self._source.lease_time_to_live, original))
        return reply.grantedTTL

    async def _grant(self, ttl_s: int) -> int:
        return (await self._retry("destination", partial(self._destination.lease_grant, ttl_s))).ID

    def _schedule(self, original: int, copy: int, ttl_s: int) -> None:
        heapq.heappush(self._renewals, _Renewal(trio.current_time() + _RENEWAL_SHARE * ttl_s, original, copy))
        self._sleep.deadline = self._renewals[0].due_at

    async def _for_each[Value](
        self, items: Iterable[Value], operate: Callable[[Value], Awaitable[object]]
    ) -> None:
        await for_each(items, operate, self._limits.lease_calls_max)


def _attached(change: Change, copies: dict[int, int]) -> Change:
    if isinstance(change, PutRequest) and change.lease:
        return put_request(change.key, change.value, lease=copies[change.lease])
    return change
