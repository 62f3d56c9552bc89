"""python-etcd3's locks: the client that creates the key holds the lock. They are compatible with
python-etcd3's own locks, but not with `Client.lock`."""

import time
import uuid
from collections.abc import Sequence
from functools import partial
from typing import Any, Protocol, Self
from weakref import WeakValueDictionary

from clientctl.arguments.durations import Duration, seconds_of
from clientctl.arguments.key_ranges import name_of
from clientctl.etcd3.exceptions import WatchTimedOut, translated
from clientctl.etcd3.leases import Lease
from clientctl.etcd3.transactions import BaseCompare, Part, Transactions
from clientctl.handles.dropping import Finalizer, unreleasable, warn_of_drop, when_dropped
from clientctl.handles.program_code import log
from clientctl.threads.trio_thread import HeldContext
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveResponse, TxnResponse, WatchCreateRequest


class _Client(Protocol):
    transactions: Transactions

    def get(self, key: str) -> tuple[bytes | None, object]: ...

    def lease(self, ttl: Duration) -> Lease: ...

    def _keeping(self, lease: Lease) -> HeldContext[Any]: ...

    def execute_transaction(self, compare: Sequence[BaseCompare], success: Sequence[Part]) -> TxnResponse: ...

    def watch_once(self, key: str, timeout: Duration | None, **options: Any) -> object: ...


class Lock:
    """A named lock. A `with` block keeps it alive for as long as it runs. Otherwise it expires `ttl` seconds
    after `acquire` or the last `refresh`."""

    lock_prefix = "/locks/"

    def __init__(self, name: str, ttl: Duration = 60, etcd_client: _Client | None = None) -> None:
        name_of(name)
        self.name = name
        self.ttl = ttl
        if etcd_client is not None:
            self.etcd_client = etcd_client
        self.key = self.lock_prefix + self.name
        self.lease: Lease | None = None
        self.uuid = uuid.uuid1().bytes
        self._finalizer: Finalizer | None = None
        self._is_released = True
        self._renewals: HeldContext[Any] | None = None

    def __repr__(self) -> str:
        return f"<Lock {self.name!r}>"

    def acquire(self, timeout: Duration | None = 10) -> bool:
        """Return True once the lock is held, or False after `timeout` seconds; None waits for ever."""
        client, parts = self.etcd_client, self.etcd_client.transactions
        deadline = None if timeout is None else time.monotonic() + seconds_of(timeout)
        while True:
            lease = client.lease(self.ttl)
            reply = client.execute_transaction(
                compare=[parts.create(self.key) == 0],
                success=[parts.put(self.key, self.uuid, lease=lease)],
            )
            if reply.succeeded:
                self.lease, self._is_released = lease, False
                _by_lease[lease.id] = self
                self._warn_if_dropped_within(lease.ttl)
                return True
            lease.revoke()
            left_s = None if deadline is None else deadline - time.monotonic()
            if left_s is not None and left_s <= 0:
                return False
            try:
                client.watch_once(
                    self.key,
                    left_s,
                    start_revision=reply.header.revision + 1,
                    filters=[WatchCreateRequest.NOPUT],
                )
            except WatchTimedOut:
                return False

    def release(self) -> bool:
        """Release the lock. Return True if it was held."""
        self._is_released = True
        if self._renewals is not None:
            self._renewals.abandon()
        if self.lease is not None:
            _by_lease.pop(self.lease.id, None)
        self._warn_if_dropped_within(0)
        parts = self.etcd_client.transactions
        is_ours = parts.value(self.key) == self.uuid
        return self.etcd_client.execute_transaction([is_ours], [parts.delete(self.key)]).succeeded

    def refresh(self) -> list[LeaseKeepAliveResponse]:
        """Renew the lock's lease."""
        if self.lease is None:
            raise ValueError("the lock has no lease: acquire it first")
        replies = self.lease.refresh()
        if not self._is_released:
            self._warn_if_dropped_within(replies[0].TTL)
        return replies

    def _warn_if_dropped_within(self, held_s: float) -> None:
        """Warn if this object is garbage collected within `held_s` seconds. 0 cancels the warning."""
        if self._finalizer is not None:
            self._finalizer.detach()
        warn = partial(_warn_if_held, self.name, time.monotonic() + held_s)
        self._finalizer = when_dropped(self, warn) if held_s > 0 else None

    def is_acquired(self) -> bool:
        """True if this object holds the lock."""
        return self.etcd_client.get(self.key)[0] == self.uuid

    def __enter__(self) -> Self:
        self.acquire(timeout=None)  # python-etcd3 gives up after 10 s, and runs the block without the lock
        assert self.lease is not None
        self._renewals = self.etcd_client._keeping(self.lease)
        self._renewals.abandon_with(self)  # Ctrl-C can keep a `with` statement from calling `__exit__`
        with translated():
            self._renewals.enter().result()
        return self

    def __exit__(self, *_: object) -> None:
        was_acquired = not self._is_released
        if not self.release() and was_acquired:  # python-etcd3 raises nothing here
            log("the lock %r expired before the end of its block", self.name)


_by_lease: WeakValueDictionary[int, Lock] = WeakValueDictionary()


def on_revoked(lease_id: int) -> None:
    """Record that the program has revoked a lease. If the lease belongs to a lock, the lock is no longer
    held, so dropping it needs no warning."""
    if (lock := _by_lease.pop(lease_id, None)) is not None:
        lock._warn_if_dropped_within(0)


def _warn_if_held(name: str, expires_at: float) -> None:
    if time.monotonic() < expires_at:
        warn_of_drop(unreleasable(f"the lock {name!r}"))
