"""The client's side of the wait queue of a lock or an election; see `raftd.shared.etcd.lock_recipe`.

Every step is idempotent, so it is retried when its outcome is unknown, until the lease is lost.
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
    """An entry in the queue: its key, and the key's create revision, which determines the order."""

    key: bytes
    revision: int

    @property
    def held(self) -> Compare:
        """A transaction condition that is true while this entry exists."""
        return lock_recipe.is_held(self.key, self.revision)


async def retry(operate: Callable[[], Awaitable[_Value]], limits: LeaseLimits) -> _Value:
    """Retry an operation until it succeeds. Raises `InvalidRequest` if the server rejects it.

    The caller must bound the retries. A lock, for example, is cancelled when its lease is lost.
    """
    while True:
        try:
            return await operate()
        except InvalidRequest:
            raise
        except KeyValueError:
            await trio.sleep(limits.renewal_pause_min_s)


async def leave(client: QueueClient, key: bytes, limits: LeaseLimits) -> None:
    """Delete a queue's key, even if the caller is being cancelled.

    If no server is reached in time, the key is deleted when its lease expires.
    """
    with trio.CancelScope(shield=True, deadline=trio.current_time() + limits.release_timeout_s):
        await retry(lambda: client.execute_delete(delete_request(key)), limits)


class KeyQueue:
    """One client's view of the queue of a lock or an election."""

    def __init__(self, client: QueueClient, name: bytes, limits: LeaseLimits) -> None:
        self._name = name
        self.prefix, _ = lock_recipe.keys_of(name)
        self._client = client
        self._limits = limits

    @asynccontextmanager
    async def acquire(
        self, value: bytes, ttl: int, lease: Lease | None, timeout: float | None = None
    ) -> AsyncIterator[tuple[QueueEntry, Lease]]:
        """Join the queue, run the block on reaching its head, and then leave the queue.

        The key holds `value`, and is attached to `lease`, or to a new lease of `ttl` seconds. Raises
        `WaitTimeout` if others are still ahead after `timeout` seconds.
        """
        deadline = math.inf if timeout is None else trio.current_time() + timeout
        async with AsyncExitStack() as stack:
            # A lease created here is revoked on exit, which deletes the key anyway.
            must_delete_key = lease is not None
            if lease is None:
                lease = await stack.enter_async_context(self._client.lease(ttl))
            key = lock_recipe.key_of(self._name, lease.id)
            try:
                # The deadline only limits the wait for other holders, so a timeout of 0 still acquires a free
                # lock.
                with trio.move_on_at(deadline + TIMEOUT_S) as waiting:
                    entry, is_first = await self._enter(key, lease.id, value)
                    if not is_first:
                        await self._wait_for_turn(entry, deadline, waiting)
                if waiting.cancelled_caught:
                    raise WaitTimeout.of(repr(self._name.decode(errors="backslashreplace")), timeout)
                yield entry, lease
            finally:
                if must_delete_key:
                    await leave(self._client, key, self._limits)

    async def first(self) -> RangeResponse:
        """Read the first key of the queue."""
        return await self._client.execute_range(lock_recipe.first(self._name))

    async def _read(self, request: RangeRequest) -> RangeResponse:
        return await retry(lambda: self._client.execute_range(request), self._limits)

    async def _transact(self, request: TxnRequest) -> TxnResponse:
        return await retry(lambda: self._client.execute_txn(request), self._limits)

    async def _enter(self, key: bytes, lease_id: int, value: bytes) -> tuple[QueueEntry, bool]:
        """Create this lease's key in the queue, or update its value if it exists. Also return whether the key
        is known to be first in the queue."""
        reply = await self._transact(lock_recipe.entry(self._name, lease_id, value))
        if reply.succeeded:
            return QueueEntry(key, reply.header.revision), lock_recipe.is_first(key, reply)
        found = reply.responses[0].response_range.kvs[0]
        entry = QueueEntry(key, found.create_revision)
        if found.value != value:
            await self._transact(lock_recipe.change(key, entry.revision, lease_id, value))
        return entry, False

    async def _wait_for_turn(self, entry: QueueEntry, deadline: float, waiting: trio.CancelScope) -> None:
        """Wait until every older key is deleted, or cancel `waiting` if one remains at the deadline. Raises
        `LeaseLost` if the entry itself was deleted meanwhile."""

        async def until_deleted(key: bytes, start_revision: int) -> None:
            waiting.deadline = deadline
            await self._until_deleted(key, start_revision)

        turn = lock_recipe.wait_for_turn(self._name, entry.key, entry.revision, self._read, until_deleted)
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
