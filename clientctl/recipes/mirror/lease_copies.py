"""The leases that a mirror holds at its destination, one for each lease of the source that has mirrored keys.

These *copies* have their own ids, because the destination may be the source, or may already have a lease with
the original's id. The destination's client keeps a copy alive until the copy's last key is deleted, which is
how the mirror learns that the original has ended. While the source is unreachable, the mirror cannot see
deletions, so it renews no copy during that time.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from clientctl.config import MirrorLimits
from clientctl.errors import InvalidRequest, KeyValueError, LeaseLost
from clientctl.recipes.concurrent_calls import for_each
from clientctl.recipes.mirror.side import Side
from clientctl.recipes.mirror.writer import Change
from clientctl.requests import put_request
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import LeaseGrantResponse, PutRequest


@dataclass(eq=False, slots=True)
class _Copy:
    """A lease at the destination. `id` is 0 until the lease is granted. Cancelling `in_use` revokes the
    lease."""

    original: int
    id: int = 0
    keys: int = 0
    in_use: trio.CancelScope = field(default_factory=trio.CancelScope)


class LeaseCopies:
    """Grants, renews and revokes the copies. The background tasks run in `nursery`. Both those tasks and the
    methods raise what `Side.retry` raises."""

    def __init__(self, source: Side, destination: Side, limits: MirrorLimits, nursery: trio.Nursery) -> None:
        self._source = source
        self._destination = destination
        self._limits = limits
        self._nursery = nursery
        self._by_original: dict[int, _Copy] = {}
        """The copies that further keys may join."""
        self._by_key: dict[bytes, _Copy] = {}
        self._revocation_slots = trio.CapacityLimiter(limits.lease_calls_max)
        self._source_answers = True
        self._source_changed = trio.Event()
        self._expired_originals: set[int] = set()
        self._has_expired = trio.Event()

    async def write(
        self, changes: Sequence[Change], write: Callable[[Sequence[Change]], Awaitable[None]]
    ) -> None:
        """Replace the source's lease in each change by its copy, and pass the changes to `write`."""
        unused: list[_Copy] = []
        while True:
            copies = [self._assign(change, unused) for change in changes]
            needed = [copy for copy in dict.fromkeys(copies) if copy is not None]
            await self._grant_all([copy for copy in needed if not copy.id])
            try:
                await write(list(map(_attach_to_copy, changes, copies, strict=True)))
                break
            except InvalidRequest as error:
                if not (needed and errors.LEASE_NOT_FOUND.matches(error)):
                    raise
            await for_each(needed, self._check_alive, self._limits.lease_calls_max)
            await trio.sleep(self._limits.pause_min_s)
        for copy in unused:  # revoking it earlier would delete a key that was about to change its lease
            copy.in_use.cancel()

    async def check_source(self, key: bytes) -> None:
        """Read `key` periodically, and suspend the renewals while that fails. Runs until cancelled."""

        async def read() -> None:
            try:
                await self._source.client.get(key, count_only=True)
            except KeyValueError:
                self._on_source(answers=False)
                raise
            self._on_source(answers=True)

        while True:
            await trio.sleep(self._limits.source_check_s)
            if self._by_original:
                await self._source.retry(read)

    async def expired(self) -> set[int]:
        """Wait until copies have expired before their originals, and return the ids of those originals."""
        await self._has_expired.wait()
        expired, self._expired_originals, self._has_expired = self._expired_originals, set(), trio.Event()
        return expired

    def _assign(self, change: Change, unused: list[_Copy]) -> _Copy | None:
        """Return the copy for a change's key. If the key's former copy has no keys left, add that copy to
        `unused`."""
        former = self._by_key.pop(change.key, None)
        copy = None
        if isinstance(change, PutRequest) and change.lease:
            if (copy := self._by_original.get(change.lease)) is None:
                copy = self._by_original[change.lease] = _Copy(change.lease)
            self._by_key[change.key] = copy
            copy.keys += 1
        if former is not None:
            former.keys -= 1
            if not former.keys:
                self._retire(former)  # the original's id may be reused for a lease with another TTL
                unused.append(former)
        return copy

    def _retire(self, copy: _Copy) -> bool:
        """Let no further key join a copy. Return False if the copy was retired already."""
        if is_current := self._by_original.get(copy.original) is copy:
            del self._by_original[copy.original]
        return is_current

    def _on_copy_expired(self, copy: _Copy) -> None:
        if self._retire(copy):
            self._expired_originals.add(copy.original)
            self._has_expired.set()

    async def _check_alive(self, copy: _Copy) -> None:
        reply = await self._destination.retry(partial(self._destination.client.lease_time_to_live, copy.id))
        if not reply.grantedTTL:
            self._on_copy_expired(copy)

    async def _grant_all(self, copies: Sequence[_Copy]) -> None:
        without_original: list[_Copy] = []

        async def grant(copy: _Copy) -> None:
            original = await self._source.retry(
                partial(self._source.client.lease_time_to_live, copy.original)
            )
            if original.grantedTTL:
                granted, granted_at = await self._grant(original.grantedTTL)
                copy.id = granted.ID
                self._nursery.start_soon(self._keep_alive, copy, granted.TTL, granted_at)
            else:
                self._retire(copy)
                without_original.append(copy)

        await for_each(copies, grant, self._limits.lease_calls_max)
        if without_original:
            shared, _ = await self._grant(self._limits.ended_ttl_s)
            for copy in without_original:
                copy.id = shared.ID

    async def _grant(self, ttl_s: int) -> tuple[LeaseGrantResponse, float]:
        """Return a new lease, and when it was requested."""

        async def attempt() -> tuple[LeaseGrantResponse, float]:
            requested_at = trio.current_time()
            return await self._destination.client.lease_grant(ttl_s), requested_at

        return await self._destination.retry(attempt)

    async def _keep_alive(self, copy: _Copy, ttl_s: int, renewed_at: float) -> None:
        with copy.in_use:
            with suppress(LeaseLost):
                while True:
                    await self._wait_for_source(answers=True)
                    async with self._destination.client.keep_lease(
                        copy.id, ttl_s, granted_at=renewed_at
                    ) as lease:
                        await self._wait_for_source(answers=False)
                        renewed_at = trio.current_time() + lease.remaining_s - ttl_s
            self._on_copy_expired(copy)
            return
        async with self._revocation_slots:
            with suppress(KeyValueError):  # the lease has no keys, and expires by itself if this fails
                await self._destination.client.lease_revoke(copy.id)

    def _on_source(self, *, answers: bool) -> None:
        if answers != self._source_answers:
            self._source_changed.set()
            self._source_answers, self._source_changed = answers, trio.Event()

    async def _wait_for_source(self, *, answers: bool) -> None:
        while self._source_answers != answers:
            await self._source_changed.wait()


def _attach_to_copy(change: Change, copy: _Copy | None) -> Change:
    if isinstance(change, PutRequest) and copy is not None:
        return put_request(change.key, change.value, lease=copy.id)
    return change
