"""Service registration: a key that exists for as long as its process runs.

The key is attached to a lease, and checked like the key of a lock. Whenever the key or the lease is gone, a
task writes it again. A registration takes the key from another registration only when it starts, so two of
them never fight over the key. Registrations recognize each other by the first bits of their lease ids,
because the key's value is chosen by the user and cannot carry a marker.
"""

import secrets
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Final

import trio

from clientctl.errors import InvalidRequest, KeyValueError, LeaseLost
from clientctl.handles.failures import Attempts, FailureLog
from clientctl.handles.program_code import log
from clientctl.leases import Lease
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.held_keys import HeldKey
from clientctl.recipes.outages import is_lease_loss, is_transient
from clientctl.requests import Data, compare, delete_request, put_request, range_request, to_bytes
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.kv_pb2 import KeyValue

__all__ = ["Registration"]

REGISTER_AGAIN_S: Final = 0.5
"""The pause before a failed or lost registration is repeated."""
DELETE_WAIT_S: Final = 1.0
"""How long the end of a block waits to check that the key is gone."""
_LEASE_PREFIX: Final = 0x726567
"""The ids of registrations' leases begin with these 24 bits: "reg" in ASCII."""
_RANDOM_BITS: Final = 40


def _is_registration_lease(lease_id: int) -> bool:
    return lease_id >> _RANDOM_BITS == _LEASE_PREFIX


class Registration:
    """The value of a `client.register(…)` block. `key` and `value` are what it keeps in the cluster."""

    lease: Lease
    """The current lease.

    :meta private:
    """

    def __init__(self, client: RecipeClient, key: bytes, value: bytes, ttl: int) -> None:
        self.key = key
        self.value = value
        self._stored_value = value
        """The last value that a server has accepted."""
        self._client = client
        self._ttl = ttl
        self._last_lease_id = 0
        """The lease with which this registration has last written the key."""
        self._last_seen_key: HeldKey | None = None
        """The version of the key that was last seen, which may be another registration's."""
        self._has_key = False
        self._write_lock = trio.Lock()
        self._wakeup = trio.Event()
        """Set if the task must look at the key before its next check."""
        self._run_scope = trio.CancelScope()
        self._has_ended = trio.Event()
        name = f"the registration of {quoted(key)}"
        self._attempts = Attempts(FailureLog(f"{name} is interrupted", f"{name} is restored"))

    def __repr__(self) -> str:
        return f"<Registration {quoted(self.key)}, {'' if self.is_registered else 'not '}registered>"

    @property
    def is_registered(self) -> bool:
        """False while the key is known to be missing or to belong to a later registration, or may have
        expired."""
        last_seen = self._last_seen_key
        return (
            self._has_key
            and last_seen is not None
            and not (last_seen.is_deleted or last_seen.lease.has_ended)
        )

    async def set_value(self, value: Data) -> None:
        """Change the key's value. If the value cannot be stored right now, for example during an outage, it
        is stored as soon as possible. If the server rejects the value, this raises `InvalidRequest` and the
        old value is kept."""
        if self._run_scope.cancel_called:
            raise RuntimeError("this registration has ended with its block")
        new_value = to_bytes(value)
        # Hold the lock, so that the background task never writes a value that may still be rejected.
        async with self._write_lock:
            previous, self.value = self.value, new_value
            try:
                if not self.lease.has_ended:
                    await self._write(self.lease)
            except KeyValueError as error:
                if _is_rejection(error):
                    self.value = previous
                    raise
            finally:
                self._wakeup.set()

    @asynccontextmanager
    async def running(self, nursery: trio.Nursery) -> AsyncIterator[Registration]:
        """Keep the key registered from a task in `nursery`, so that a lost lease does not cancel the block.

        :meta private:
        """
        await nursery.start(self._run)
        try:
            yield self
        finally:
            self._run_scope.cancel()
            with trio.CancelScope(shield=True):  # revoking the lease has its own timeout
                await self._has_ended.wait()
            with trio.move_on_after(DELETE_WAIT_S, shield=True) as check, suppress(trio.ClosedResourceError):
                await self._delete_foreign_version()
            if check.cancelled_caught:
                self._log_unchecked("no server has answered in time")

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            with self._run_scope, suppress(trio.ClosedResourceError):
                first_lease = await self._client.outages.retry_transient(self._take_key)
                try:
                    async with first_lease:
                        task_status.started()
                        await self._wait_for_change()
                        await self._keep_key()
                except KeyValueError as error:
                    self._attempts.failed(error.text)
                while True:
                    await trio.sleep(REGISTER_AGAIN_S)
                    try:
                        async with self._new_lease() as self.lease:
                            await self._keep_key()
                    except KeyValueError as error:
                        self._attempts.failed(error.text)
        finally:
            self._has_key = False
            self._has_ended.set()

    def _new_lease(self) -> AbstractAsyncContextManager[Lease]:
        lease_id = _LEASE_PREFIX << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS)
        return self._client.lease(self._ttl, lease_id=lease_id)

    async def _delete_foreign_version(self) -> None:
        """Delete the key if someone overwrote it just before the block ended. Such a put detaches the key
        from this registration's lease, so revoking the lease has not deleted it."""
        try:
            while True:
                pairs = (await self._client.get(self.key, keys_only=True)).kvs
                if not pairs or _is_registration_lease(pairs[0].lease):
                    return
                unchanged = compare(self.key, "mod", "=", pairs[0].mod_revision)
                if await self._client.txn([unchanged], [delete_request(self.key)]):
                    return
        except KeyValueError as error:
            self._log_unchecked(error.text)

    def _log_unchecked(self, reason: str) -> None:
        log("the registration of %s could not check that its key is gone: %s", quoted(self.key), reason)

    async def _take_key(self) -> AsyncExitStack:
        """Write the key even if it exists: its owner is most likely a predecessor that has crashed. Returns
        the open block of the key's lease."""
        async with AsyncExitStack() as stack:
            self.lease = await stack.enter_async_context(self._new_lease())
            put = put_request(self.key, self.value, lease=self.lease.id)
            # Repairing the key later needs read permission. With this read, a user who lacks it fails right
            # away.
            reply = await self._client.txn([], [range_request(self.key, count_only=True), put])
            self._record_version(self.lease, reply.header.revision, has_key=True)
            return stack.pop_all()

    async def _keep_key(self) -> None:
        """Write the key whenever it differs, until the lease is lost."""

        async def write_in_turn() -> None:
            async with self._write_lock:
                try:
                    await self._write(self.lease)
                except KeyValueError as error:
                    if not _is_rejection(error) or self.value == self._stored_value:
                        raise
                    # The rejected value was set during an outage, so `set_value` has already returned, and
                    # cannot raise the error.
                    log("the registration of %s keeps its old value: %s", quoted(self.key), error.text)
                    self.value = self._stored_value
                    await self._write(self.lease)

        while True:
            self._wakeup = trio.Event()
            await self._client.outages.retry_until_done(write_in_turn)
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        assert self._last_seen_key is not None
        with suppress(LeaseLost), self._client.held_keys.guard(self._last_seen_key):
            await self._wakeup.wait()

    async def _write(self, lease: Lease) -> None:
        """Give the key this registration's value and lease, unless it belongs to another registration."""
        reply = await self._client.get(self.key)
        current = reply.kvs[0] if reply.kvs else KeyValue()
        if _is_registration_lease(current.lease) and current.lease not in (lease.id, self._last_lease_id):
            self._record_version(lease, current.mod_revision, has_key=False)
            self._attempts.failed("another registration has taken the key", is_lasting=True)
        elif (current.lease, current.value) == (lease.id, self.value):
            self._record_version(lease, current.mod_revision, has_key=True)
        else:
            unchanged = compare(self.key, "mod", "=", current.mod_revision)
            txn_reply = await self._client.txn(
                [unchanged], [put_request(self.key, self.value, lease=lease.id)]
            )
            # After a conflict, no version has this revision, so the next check starts over.
            self._record_version(
                lease, txn_reply.header.revision if txn_reply else -1, has_key=txn_reply.succeeded
            )

    def _record_version(self, lease: Lease, mod_revision: int, *, has_key: bool) -> None:
        self._last_seen_key = HeldKey(compare(self.key, "mod", "=", mod_revision), lease)
        self._has_key = has_key
        if has_key:
            self._last_lease_id, self._stored_value = lease.id, self.value
            self._attempts.succeeded()


def _is_rejection(error: KeyValueError) -> bool:
    """True if repeating the write cannot help, even with a new lease."""
    return isinstance(error, InvalidRequest) and not (is_transient(error) or is_lease_loss(error))
