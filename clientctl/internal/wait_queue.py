"""A client's place in the queue of a lock or an election, by `raftd.shared.etcd.lock_recipe`.

Each step may be done twice without harm, and is therefore repeated when its outcome is unknown. The lease
bounds for how long.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Protocol, TypeVar

import trio

from clientctl.config import TIMEOUT_S, LeaseLimits
from clientctl.errors import Compacted, InvalidRequest, KeyValueError, LeaseLost, WaitTimeout
from clientctl.leases import Lease
from clientctl.requests import (
    delete_request,
    watch_request,
)
from clientctl.watch import Watch
from raftd.shared import errors
from raftd.shared.etcd import lock_recipe
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
)

_Value = TypeVar("_Value")


class QueueClient(Protocol):
    """The operations of `clientctl.client.Client` that locks and elections use."""

    async def execute_range(self, request: RangeRequest) -> RangeResponse: ...

    async def execute_delete(self, request: DeleteRangeRequest) -> DeleteRangeResponse: ...

    async def execute_txn(self, request: TxnRequest) -> TxnResponse: ...

    def watch_request(self, request: WatchCreateRequest) -> Watch: ...

    def lease(self, ttl: int) -> AbstractAsyncContextManager[Lease]: ...


@dataclass(frozen=True, slots=True)
class QueueEntry:
    """A place in the queue: its key, and the revision that created the key. Places are ordered by it."""

    key: bytes
    revision: int

    @property
    def held(self) -> Compare:
        """A condition for transactions: the place is still taken."""
        return lock_recipe.is_held(self.key, self.revision)


async def repeat(operate: Callable[[], Awaitable[_Value]], limits: LeaseLimits) -> _Value:
    """Repeat an operation until it succeeds. Raises `InvalidRequest` when the server refuses it as it is.

    The caller bounds the repetition: a lock's lease, for one, cancels it when it is lost.
    """
    while True:
        try:
            return await operate()
        except InvalidRequest:
            raise
        except KeyValueError:
            await trio.sleep(limits.renewal_pause_min_s)


async def leave(client: QueueClient, key: bytes, limits: LeaseLimits) -> None:
    """Delete a key of a queue, even if the caller is being cancelled.

    When the server cannot be told in time, the end of the lease deletes the key.
    """
    with trio.CancelScope(shield=True, deadline=trio.current_time() + limits.release_timeout_s):
        await repeat(lambda: client.execute_delete(delete_request(key)), limits)


class KeyQueue:
    """The queue of one lock or election, seen by one client."""

    def __init__(self, client: QueueClient, name: bytes, limits: LeaseLimits) -> None:
        self._name = name
        self.prefix, _ = lock_recipe.keys_of(name)
        self._client = client
        self._limits = limits

    @asynccontextmanager
    async def first_place(
        self, value: bytes, ttl: int, lease: Lease | None, timeout: float | None = None
    ) -> AsyncIterator[tuple[QueueEntry, Lease]]:
        """Enter the queue, run the block once the place is the first, and leave the queue.

        The key has `value`, and ends with `lease`, or with a lease of its own of `ttl` seconds. Raises
        `WaitTimeout` if others are still ahead after `timeout` seconds.
        """
        deadline = math.inf if timeout is None else trio.current_time() + timeout
        async with AsyncExitStack() as stack:
            # The end of its own lease, which follows at once, deletes the key as well.
            leaves = lease is not None
            if lease is None:
                lease = await stack.enter_async_context(self._client.lease(ttl))
            key = lock_recipe.key_of(self._name, lease.id)
            try:
                # Only the wait for others ends at the deadline: with a timeout of 0 a free lock is still
                # taken.
                with trio.move_on_at(deadline + TIMEOUT_S) as waiting:
                    place = await self._enter(key, lease.id, value)
                    await self._wait_for_turn(place, deadline, waiting)
                if waiting.cancelled_caught:
                    raise WaitTimeout.of(repr(self._name.decode(errors="backslashreplace")), timeout)
                yield place, lease
            finally:
                if leaves:
                    await leave(self._client, key, self._limits)

    async def first(self) -> RangeResponse:
        """Read the first key of the queue."""
        return await self._client.execute_range(lock_recipe.first(self._name))

    async def _read(self, request: RangeRequest) -> RangeResponse:
        return await repeat(lambda: self._client.execute_range(request), self._limits)

    async def _transact(self, request: TxnRequest) -> TxnResponse:
        return await repeat(lambda: self._client.execute_txn(request), self._limits)

    async def _enter(self, key: bytes, lease_id: int, value: bytes) -> QueueEntry:
        """Create the key, or find the one that this lease has in the queue already, and set its value."""
        reply = await self._transact(lock_recipe.entry(key, lease_id, value))
        if reply.succeeded:
            return QueueEntry(key, reply.header.revision)
        found = reply.responses[0].response_range.kvs[0]
        place = QueueEntry(key, found.create_revision)
        if found.value != value:
            await self._transact(lock_recipe.change(key, place.revision, lease_id, value))
        return place

    async def _wait_for_turn(self, place: QueueEntry, deadline: float, waiting: trio.CancelScope) -> None:
        """Return when every older key is gone, or cancel `waiting` if one is left at the deadline. Raises
        `LeaseLost` if the place itself is gone by then."""

        async def until_deleted(key: bytes, start_revision: int) -> None:
            waiting.deadline = deadline
            await self._until_deleted(key, start_revision)

        turn = lock_recipe.wait_for_turn(self._name, place.key, place.revision, self._read, until_deleted)
        if await turn is None:
            raise LeaseLost(errors.NOT_FOUND, "the lease ended while waiting")

    async def _until_deleted(self, key: bytes, start_revision: int) -> None:
        """Wait until the key is deleted, or may have been while the connection was lost."""
        deletion = watch_request(key, start_revision=start_revision, filters=["noput"])
        with suppress(Compacted):
            async with self._client.watch_request(deletion) as watch:
                async for event in watch:
                    if event.type == Event.DELETE:
                        return
