"""Tells the holders of locks, permits, leaderships and jobs that somebody has deleted their keys.

A lease outlives its keys, so renewing it does not reveal the deletion. Instead, a client checks all its held
keys together, a few times per TTL. A watch on each key would cost calls even if the key is held only briefly,
and could fall behind unnoticed.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import trio

from clientctl.config import TXN_OPERATIONS
from clientctl.errors import InvalidRequest, LeaseLost
from clientctl.handles.failures import Attempts, FailureLog
from clientctl.leases import Lease
from clientctl.recipes.outages import Outages
from raftd.shared import errors
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.rpc_pb2 import Compare, RangeResponse, TxnRequest, TxnResponse

KEY_CHECKS_PER_TTL: Final = 4
"""How often a holder's key is read. That leaves time for the reply within a third of the TTL."""


class HeldKey:
    """A key that is held while `condition` is true. The condition compares the key's create or mod revision.
    `is_released` returns True once the holder deletes the key itself."""

    def __init__(
        self, condition: Compare, lease: Lease, is_released: Callable[[], bool] = lambda: False
    ) -> None:
        self.condition = condition
        self.lease = lease
        self.is_deleted = False
        self.scope = trio.CancelScope()
        self.refusals: Attempts | None = None
        self._is_released = is_released

    @property
    def needs_check(self) -> bool:
        return not (self.is_deleted or self._is_released() or self.lease.has_ended)

    def on_read(self, reply: RangeResponse) -> None:
        field_name = "create_revision" if self.condition.target == Compare.CREATE else "mod_revision"
        is_held = any(getattr(pair, field_name) == getattr(self.condition, field_name) for pair in reply.kvs)
        if not is_held and self.needs_check:
            self.is_deleted = True
            self.scope.cancel()


class _Rounds:
    """The held keys with one TTL, in two groups that are checked alternately. A new key joins the group that
    was checked last. Its first check is therefore on time, but late enough that a key which is held briefly
    is never checked."""

    def __init__(self) -> None:
        self.next: dict[HeldKey, None] = {}
        self.last: dict[HeldKey, None] = {}
        self.checking = trio.CancelScope()

    def __bool__(self) -> bool:
        return bool(self.next or self.last)


class HeldKeys:
    """The held keys of one client. `nursery` returns the client's nursery."""

    def __init__(
        self,
        transact: Callable[[TxnRequest], Awaitable[TxnResponse]],
        nursery: Callable[[], trio.Nursery],
        outages: Outages,
    ) -> None:
        self._transact = transact
        self._nursery = nursery
        self._outages = outages
        self._by_ttl: dict[int, _Rounds] = {}
        self._refusals = FailureLog("a lock holder cannot read its key", "holders can read their keys again")

    @contextmanager
    def guard(self, key: HeldKey) -> Iterator[None]:
        """Cancel the block if the key is deleted; leaving it then raises `LeaseLost`."""
        if (rounds := self._by_ttl.get(key.lease.ttl)) is None:
            self._nursery().start_soon(self._check_periodically, key.lease.ttl)
            rounds = self._by_ttl[key.lease.ttl] = _Rounds()
        group = rounds.last
        group[key] = None
        try:
            with key.scope:
                yield
        finally:
            del group[key]
            if key.refusals is not None:
                key.refusals.abandoned()
            if not rounds:
                rounds.checking.cancel()
        if key.is_deleted:
            raise LeaseLost(errors.NOT_FOUND, f"the holder's key {quoted(key.condition.key)} was deleted")

    async def _check_periodically(self, ttl: int) -> None:
        rounds = self._by_ttl[ttl]
        began_at = trio.current_time()
        while rounds:
            await trio.sleep_until(began_at + ttl / KEY_CHECKS_PER_TTL / 2)
            began_at = trio.current_time()
            rounds.next, rounds.last = rounds.last, rounds.next
            keys = [key for key in rounds.last if key.needs_check]
            with trio.CancelScope() as rounds.checking:
                async with trio.open_nursery() as checks:
                    for start in range(0, len(keys), TXN_OPERATIONS):
                        checks.start_soon(self._check, keys[start : start + TXN_OPERATIONS])
        del self._by_ttl[ttl]

    async def _check(self, keys: list[HeldKey]) -> None:
        request = TxnRequest(compare=[key.condition for key in keys])
        for key in keys:
            request.failure.add(request_range={"key": key.condition.key, "keys_only": True})
        try:
            with suppress(trio.ClosedResourceError):
                reply = await self._outages.retry_until_done(partial(self._transact, request))
                for key, response in zip(keys, reply.responses, strict=False):  # none if all are held
                    key.on_read(response.response_range)
                for key in keys:
                    if key.refusals is not None:
                        key.refusals.succeeded()
        except InvalidRequest as error:
            if len(keys) > 1:  # the server allows fewer operations, or the user may not read one of the keys
                await self._check(keys[: len(keys) // 2])
                await self._check(keys[len(keys) // 2 :])
            elif (key := keys[0]).needs_check:
                key.refusals = key.refusals or Attempts(self._refusals)
                key.refusals.failed(error.text)
