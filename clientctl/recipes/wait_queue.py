"""The client's side of the wait queue of a lock, a semaphore or an election; see
`raftd.shared.etcd.lock_recipe`.

Every step is idempotent, so it is retried when its outcome is unknown, until the lease is lost.
"""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Final, NamedTuple, Protocol

import trio

from clientctl.arguments.durations import Duration, timeout_of
from clientctl.config import TIMEOUT_S, LeaseLimits
from clientctl.errors import Compacted, InvalidRequest, KeyValueError, LeaseLost, WaitTimeout
from clientctl.handles.program_code import log
from clientctl.handles.waits import Waits
from clientctl.leases import Lease
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.held_keys import HeldKey
from clientctl.requests import (
    delete_request,
    watch_request,
)
from raftd.shared import errors
from raftd.shared.etcd import lock_recipe
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import (
    Compare,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
)

ENDED_WHILE_WAITING: Final = "the lease ended while waiting"


class QueueClient(RecipeClient, Protocol):
    """A client that also tracks its entries in wait queues."""

    queue_entries: QueueEntries

    def lease_with_txn(
        self, ttl: int, txn_for: Callable[[int], TxnRequest]
    ) -> AbstractAsyncContextManager[tuple[Lease, TxnResponse | None]]: ...


class QueueEntry:
    """A lease's key in a queue, and the key's create revision, which determines the order; 0 until it is
    known. Callers that share a lease share the entry, and the last one to leave deletes it."""

    def __init__(self, client: QueueClient, key: bytes, lease: Lease, limits: LeaseLimits) -> None:
        self.key = key
        self.revision = 0
        self.users = 0
        self.has_left = False
        self.gone = trio.Event()
        self._client = client
        self.lease = lease
        self._limits = limits
        self._refusal: InvalidRequest | None = None

    @property
    def held(self) -> Compare:
        """A transaction condition that is true while this entry exists."""
        return lock_recipe.is_held(self.key, self.revision)

    @property
    def is_lost(self) -> bool:
        """True if the key is deleted, or may be."""
        return self.has_left or self.lease.lost

    async def leave(self) -> None:
        """Delete the key, even if the caller is being cancelled.

        If no server is reached in time, the deletion continues in the background. Without that, the key would
        block the lock for as long as its lease is renewed, or is extended by a new leader.
        """
        if not self.has_left:
            self.has_left = True
            self._client.queue_entries.nursery().start_soon(self._delete)
        with trio.move_on_after(self._limits.release_timeout_s, shield=True):
            await self.gone.wait()
        if self._refusal is not None:
            raise self._refusal

    def forget(self) -> None:
        """Drop the entry, because its key is deleted, or is about to be deleted with its lease."""
        self.has_left = True
        if not self.gone.is_set():
            self.gone.set()
            del self._client.queue_entries.by_key[self.key]

    async def _delete(self) -> None:
        async def attempt() -> None:
            if self.revision:  # a delayed attempt must not delete the lease's next entry
                await self._client.execute_txn(lock_recipe.release(self.key, self.revision))
            else:
                await self._client.execute_delete(delete_request(self.key))

        try:
            with suppress(trio.ClosedResourceError):
                await self._client.outages.retry_until_done(attempt)
        except InvalidRequest as error:
            self._refusal = None if self.lease.lost else error
        finally:
            self.forget()


class Turn(NamedTuple):
    """One caller's hold of an entry."""

    entry: QueueEntry
    key: HeldKey

    @property
    def is_lost(self) -> bool:
        return self.key.is_deleted or self.entry.is_lost


class QueueEntries:
    """The entries that one client has in all queues. `nursery` returns the client's nursery."""

    def __init__(self, nursery: Callable[[], trio.Nursery]) -> None:
        self.nursery = nursery
        self.by_key: dict[bytes, QueueEntry] = {}


async def until_deleted(client: RecipeClient, keys: Sequence[bytes], start_revision: int) -> None:
    """Wait until one of the keys is deleted, or may have been while the connection was lost."""
    end = max(keys) + b"\0" if len(keys) > 1 else None
    deletions = watch_request(min(keys), end, start_revision=start_revision, filters=["noput"])
    with suppress(Compacted):
        async with client.watch_request(deletions) as watch:
            async for event in watch:
                if event.type == Event.DELETE and event.kv.key in keys:
                    return


class KeyQueue:
    """One client's view of the queue of a lock, a semaphore or an election. Its first `holders` keys hold the
    lock."""

    def __init__(self, client: QueueClient, name: bytes, limits: LeaseLimits, holders: int = 1) -> None:
        self._max_holders = holders
        self._name = name
        self.prefix, _ = lock_recipe.keys_of(name)
        self._client = client
        self._limits = limits

    @asynccontextmanager
    async def acquire(
        self, value: bytes, ttl: int, lease: Lease | None, timeout: Duration | None, waits: Waits
    ) -> AsyncIterator[Turn]:
        """Join the queue, run the block on reaching its head, and then leave the queue.

        The key holds `value`, and is attached to `lease`, or to a new lease of `ttl` seconds. A loss of the
        lease or of the key cancels the block. If a lease that was granted here is lost during the wait, the
        caller joins again with another. Raises `WaitTimeout` if others are still ahead after `timeout`, and
        `WaitCancelled`.
        """
        if not isinstance(lease, Lease | None):
            raise TypeError(f"lease must come from a `client.lease(…)` block, not {type(lease).__name__}")
        timeout_s = timeout_of(timeout)
        deadline = trio.current_time() + timeout_s
        attempt = partial(self._acquire_under_one_lease, value, ttl, lease, deadline, timeout_s)
        with waits.wait() as end_wait:
            block = attempt() if lease else self._client.outages.restart_on_lease_loss(attempt, deadline)
            async with block as turn:
                end_wait()
                yield turn

    @asynccontextmanager
    async def _acquire_under_one_lease(
        self, value: bytes, ttl: int, lease: Lease | None, deadline: float, timeout_s: float
    ) -> AsyncIterator[Turn]:
        async with AsyncExitStack() as stack:
            owns_lease = lease is None
            reply = None
            if lease is None:
                lease, reply = await self._grant(stack, value, ttl, deadline)
            else:
                stack.enter_context(lease.guard())
            # The deadline only limits the wait for other holders, so a timeout of 0 still takes a free lock.
            with trio.move_on_at(deadline + TIMEOUT_S) as wait_scope:
                entry = await self._get_or_create_entry(lease)
                entry.users += 1
                stack.push_async_callback(self._stop_using, entry, owns_lease)
                if not await self._join(entry, value, deadline, reply):
                    await self._wait_for_turn(entry, deadline, wait_scope)
            if wait_scope.cancelled_caught:
                raise WaitTimeout.of(lock_recipe.quoted(self._name), timeout_s)
            if entry.is_lost:
                raise LeaseLost(errors.NOT_FOUND, ENDED_WHILE_WAITING)
            key = HeldKey(entry.held, lease, lambda: entry.has_left)
            with self._client.held_keys.guard(key):
                yield Turn(entry, key)
            await self._check_held(entry, key.condition)

    async def _grant(
        self, stack: AsyncExitStack, value: bytes, ttl: int, deadline: float
    ) -> tuple[Lease, TxnResponse | None]:
        """Grant a lease, and enter its block on `stack`. The first attempt also tries to join the queue in
        the same round trip. Return the lease, and the reply to that transaction if there is one."""
        is_first_attempt = True

        async def attempt() -> tuple[Lease, TxnResponse | None]:
            nonlocal is_first_attempt
            if not is_first_attempt:  # in an outage, each `lease_with_txn` would leave a lease to revoke
                return await stack.enter_async_context(self._client.lease(ttl)), None
            is_first_attempt = False
            join_txn_for = partial(lock_recipe.entry, self._name, value=value)
            return await stack.enter_async_context(self._client.lease_with_txn(ttl, join_txn_for))

        return await self._client.outages.retry_transient(attempt, deadline)

    async def _check_held(self, entry: QueueEntry, held: Compare) -> None:
        """Raise `LeaseLost` if the key has been deleted, perhaps after its last periodic check. If no server
        answers, the lock counts as held unless its lease has expired on this machine's clock."""
        is_held = True
        if not entry.has_left:
            with trio.move_on_after(self._limits.release_timeout_s), suppress(KeyValueError):
                reply = await self._client.execute_txn(TxnRequest(compare=[held]))
                entry.lease.confirm(reply.header)
                is_held = reply.succeeded
        if not is_held and not entry.has_left:
            raise LeaseLost(
                errors.NOT_FOUND, f"{lock_recipe.quoted(self._name)} was lost before it was released"
            )

    async def _get_or_create_entry(self, lease: Lease) -> QueueEntry:
        """Return the entry that other users of the lease already share, or else a new one. If the lease's
        previous entry is being deleted, wait for that first."""
        key = lock_recipe.key_of(self._name, lease.id)
        entries = self._client.queue_entries.by_key
        while key in entries and entries[key].has_left:
            await entries[key].gone.wait()
        return entries.setdefault(key, QueueEntry(self._client, key, lease, self._limits))

    async def _stop_using(self, entry: QueueEntry, owns_lease: bool) -> None:
        entry.users -= 1
        if owns_lease:  # the lease is revoked next, which deletes the key
            entry.forget()
        elif not entry.users:
            await entry.leave()

    async def first(self) -> RangeResponse:
        """Read the first key of the queue."""
        return await self._client.execute_range(lock_recipe.first(self._name))

    async def _transact(self, request: TxnRequest, deadline: float) -> TxnResponse:
        return await self._client.outages.retry_transient(lambda: self._client.execute_txn(request), deadline)

    async def _join(
        self, entry: QueueEntry, value: bytes, deadline: float, reply: TxnResponse | None
    ) -> bool:
        """Create the entry's key, or update its value if it exists. Return whether the key is known to be
        first in the queue. If `_grant` has already sent the transaction, `reply` is its reply."""
        if reply is None:
            reply = await self._transact(lock_recipe.entry(self._name, entry.lease.id, value), deadline)
        entry.lease.confirm(reply.header)
        if reply.succeeded:
            entry.revision = reply.header.revision
            return lock_recipe.is_first(entry.key, reply)
        existing = reply.responses[0].response_range.kvs[0]
        entry.revision = existing.create_revision
        if existing.value != value:
            await self._transact(
                lock_recipe.change(entry.key, entry.revision, entry.lease.id, value), deadline
            )
        return False

    async def _wait_for_turn(self, entry: QueueEntry, deadline: float, wait_scope: trio.CancelScope) -> None:
        """Wait until the entry is among the holders, or cancel `wait_scope` if it is not at the deadline.
        Raises `LeaseLost` if the entry itself was deleted meanwhile."""

        async def read(request: RangeRequest) -> RangeResponse:
            reply = await self._client.outages.retry_until_done(lambda: self._client.execute_range(request))
            entry.lease.confirm(reply.header)
            return reply

        async def wait(keys: Sequence[bytes], start_revision: int) -> None:
            wait_scope.deadline = deadline
            await until_deleted(self._client, keys, start_revision)

        try:
            if self._max_holders > 1:
                header = await self._wait_for_permit(entry, read, wait)
            else:
                header = await lock_recipe.wait_for_turn(
                    self._name,
                    entry.key,
                    entry.revision,
                    read,
                    lambda key, start: wait([key], start),
                    self._warn_of_foreign_key,
                )
        except lock_recipe.Obstructed as error:
            raise InvalidRequest(errors.FAILED_PRECONDITION, str(error)) from None
        if header is None:
            raise LeaseLost(errors.NOT_FOUND, ENDED_WHILE_WAITING)

    async def _wait_for_permit(
        self,
        entry: QueueEntry,
        read: Callable[[RangeRequest], Awaitable[RangeResponse]],
        wait: Callable[[Sequence[bytes], int], Awaitable[None]],
    ) -> ResponseHeader | None:
        """Like `lock_recipe.wait_for_turn`, but wait until fewer than `holders` keys are older than the
        entry. A waiter watches only the `holders` keys directly ahead of it, because it cannot get a permit
        until one of those keys is deleted."""
        request = lock_recipe.first(self._name)
        request.max_create_revision, request.sort_order = entry.revision, RangeRequest.DESCEND
        request.limit = min(self._max_holders + 1, sys.maxsize)
        while True:
            reply = await read(request)
            if not reply.kvs:
                return None
            newest = reply.kvs[0]
            if newest.key != entry.key or newest.create_revision != entry.revision:
                return None
            if len(ahead := reply.kvs[1:]) < self._max_holders:
                return reply.header
            if foreign_keys := [pair.key for pair in ahead if not pair.lease]:
                raise lock_recipe.Obstructed(self._name, foreign_keys[0])
            await wait([pair.key for pair in ahead], reply.header.revision + 1)

    def _warn_of_foreign_key(self, key: bytes) -> None:
        log(
            "%s is waiting for the key %s: every key below the name of a lock or an election counts as a "
            "holder",
            lock_recipe.quoted(self._name),
            lock_recipe.quoted(key),
        )
