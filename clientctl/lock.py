"""Named locks, using etcd's recipe: the client with the oldest key in the queue holds the lock."""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import partial
from types import TracebackType
from typing import Final, Protocol

import trio

from clientctl.arguments.durations import Duration, seconds_of, timeout_of
from clientctl.config import LeaseLimits
from clientctl.errors import WaitTimeout
from clientctl.handles.decorators import AsyncGuard
from clientctl.handles.dropping import unreleasable, warn_of_drop, when_dropped
from clientctl.handles.waits import Waits
from clientctl.leases import Lease, log_loss
from clientctl.recipes.callers import Caller
from clientctl.recipes.holders import own_description
from clientctl.recipes.wait_queue import KeyQueue, QueueClient, Turn
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.rpc_pb2 import Compare

__all__ = ["Lock", "Mutex"]

LOCK_FAILURES_KEPT: Final = 64
"""A held lock remembers this many callers who have failed to acquire it, to refuse their `release`."""

NOT_ACQUIRED: Final = "the lock is not acquired"
NOT_THE_CALLERS: Final = f"{NOT_ACQUIRED} by this caller, and only the caller that acquired it can release it"


def describe_holder(kind: str, key: bytes, revision: int, is_lost: bool) -> str:
    """Return the `repr` of a held lock or a leadership."""
    return f"<{kind} {quoted(key)}, revision {revision}, {'lost' if is_lost else 'held'}>"


class Lock:
    """A held lock, or a permit of a semaphore. `key` is the holder's key.

    `revision` is a fencing token: it increases with each new holder, so a resource guarded by the lock can
    reject requests from earlier holders.
    """

    def __init__(self, turn: Turn, lease: Lease) -> None:
        self.key = turn.entry.key
        self.revision = turn.entry.revision
        self.lease = lease
        self._turn = turn

    def __repr__(self) -> str:
        return describe_holder("Lock", self.key, self.revision, self.lost)

    @property
    def held(self) -> Compare:
        """A condition for `Client.txn` that is true only while the lock is held. It is evaluated by the
        cluster, so using it in an `if` raises TypeError; test `lost` instead."""
        return self._turn.key.condition

    @property
    def lost(self) -> bool:
        """True if the lock is released, its lease is lost, or its key is known to have been deleted."""
        return self._turn.is_lost


@asynccontextmanager
async def hold(
    client: QueueClient,
    name: bytes,
    ttl: int,
    lease: Lease | None,
    limits: LeaseLimits,
    timeout: float | None = None,
    holders: int = 1,
    waits: Waits | None = None,
    value: bytes = b"",
) -> AsyncIterator[Lock]:
    """Hold a lock while the block runs. See `Client.lock`."""
    queue = KeyQueue(client, name, limits, holders)
    async with queue.acquire(value, ttl, lease, timeout, waits or Waits()) as turn:
        yield Lock(turn, turn.entry.lease)


class Held[LeaseT](Protocol):
    """A held lock of any of the three clients."""

    @property
    def key(self) -> bytes: ...

    @property
    def revision(self) -> int: ...

    @property
    def held(self) -> Compare: ...

    @property
    def lease(self) -> LeaseT: ...

    @property
    def lost(self) -> bool: ...


class BaseMutex[LeaseT](ABC):
    """What the locks of all three clients have in common. Attributes that describe the held lock raise
    RuntimeError while it is not acquired."""

    def __init__(self, timeout: Duration | None, name: bytes = b"") -> None:
        self.name = name
        self._timeout_s = timeout_of(timeout)
        self._is_permit = False
        """True for a permit of a semaphore, which has only one user."""
        self._waits = Waits()
        self._acquirer: object = None
        self._failed_callers: deque[Caller] = deque(maxlen=LOCK_FAILURES_KEPT)

    def __repr__(self) -> str:
        if not self.locked():
            state = "not acquired"
        elif self.lost:
            state = "lost"
        else:
            state = "held"
        return f"<Mutex {quoted(self.name)}, {state}>"

    @property
    def _description(self) -> str:
        return f"{'a permit of' if self._is_permit else 'the lock'} {quoted(self.name)}"

    @abstractmethod
    def _current_lock(self) -> Held[LeaseT] | None:
        """Return the lock that this object has acquired and not yet released."""

    def cancel(self) -> None:
        """Make all current and future waits on this object raise `WaitCancelled`. Anything that it already
        holds is not released. This is safe to call from any thread or from a signal handler."""
        self._waits.cancel()

    def locked(self) -> bool:
        """True from `acquire` until `release` of this object, even if the lock is lost in the meantime."""
        return self._current_lock() is not None

    @property
    def lost(self) -> bool:
        """False only while this object holds the lock."""
        lock = self._current_lock()
        return lock is None or lock.lost

    @property
    def key(self) -> bytes:
        """The holder's key."""
        return self._require_lock().key

    @property
    def revision(self) -> int:
        """A fencing token: it increases with each new holder."""
        return self._require_lock().revision

    @property
    def held(self) -> Compare:
        """A condition for `Client.txn` that is true only while the lock is held. It is evaluated by the
        cluster, so using it in an `if` raises TypeError; test `lost` instead."""
        return self._require_lock().held

    @property
    def lease(self) -> LeaseT:
        """The lease of the holder's key."""
        return self._require_lock().lease

    def _require_lock(self) -> Held[LeaseT]:
        if (lock := self._current_lock()) is None:
            raise RuntimeError(NOT_ACQUIRED)
        return lock

    def _caller(self, runner: object) -> Caller | None:
        """Identify who called `acquire` or `release`. None for a permit, whose callers need not be told
        apart."""
        return None if self._is_permit else Caller.of_method(runner, helpers=1)

    @contextmanager
    def _recording_attempt(self, caller: Caller | None) -> Iterator[None]:
        """Wrap an attempt to acquire the lock. If the attempt raises while someone else holds this object,
        remember the caller for `_check_release`."""
        try:
            yield
        except BaseException:
            if caller and self.locked() and caller.runner != self._acquirer:
                self._failed_callers.append(caller.to_keep())
            raise
        else:
            self._acquirer = caller.runner if caller else None
            self._failed_callers.clear()

    def _check_release(self, caller: Caller | None) -> None:
        """Raise RuntimeError if `caller` has failed to acquire the lock from its current holder.

        As with `threading.Lock`, anybody else may release the lock for its holder. The check catches a
        `release` in a `finally` block that also runs after a failed `acquire`.
        """
        if caller and any(map(caller.likeness, self._failed_callers.copy())):
            raise RuntimeError(NOT_THE_CALLERS)

    def _wait_s(self, blocking: bool, timeout: Duration | None) -> float:
        """Return how long `acquire` waits. Unlike in `threading.Lock.acquire`, a timeout of -1 does not mean
        "forever", because a timeout computed from a deadline may happen to be -1."""
        if not isinstance(blocking, int):
            raise TypeError("blocking must be True or False: pass a duration as timeout=")
        if timeout is None:
            return self._timeout_s if blocking else 0
        if not blocking:
            raise ValueError("blocking=False and timeout are mutually exclusive")
        if seconds_of(timeout) < 0:
            raise ValueError("timeout must not be negative; pass 0 to try once, or None to keep waiting")
        return seconds_of(timeout)


class Mutex(BaseMutex[Lease], AsyncGuard):
    """Returned by `Client.lock`. Use it in `async with`, or call `acquire` and `release`, any number of
    times. Only one of the tasks that share it can hold it at a time. It is not reentrant."""

    def __init__(
        self,
        client: QueueClient,
        name: bytes,
        ttl: int,
        lease: Lease | None,
        limits: LeaseLimits,
        timeout: Duration | None,
        holders: int = 1,
    ) -> None:
        super().__init__(timeout, name)
        self._hold = partial(hold, client, name, ttl, lease, limits, holders=holders)
        self.describe: Callable[[], bytes] = partial(own_description, limit=holders if holders > 1 else None)
        """Returns the value of the holder's key.

        :meta private:
        """
        self._client = client
        # Keeps this object's next user out until the last one has released it, even after a loss.
        self._turn = trio.Semaphore(1)
        self._lock: Lock | None = None
        self._block: AbstractAsyncContextManager[Lock] | None = None
        self._keeper: _Keeper | None = None

    def _current_lock(self) -> Lock | None:
        return self._lock

    async def __aenter__(self) -> Lock:
        block = self.holding(self._timeout_s)
        lock = await block.__aenter__()
        self._block = block
        return lock

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        block, self._block = self._block, None
        assert block is not None, "it was entered"
        return await block.__aexit__(kind, error, traceback)

    @asynccontextmanager
    async def holding(self, timeout_s: float) -> AsyncIterator[Lock]:
        """Like `async with` on this object, with another timeout."""
        block = await self._take_turn(timeout_s)
        try:
            async with block as self._lock:
                yield self._lock
        finally:
            self._end_turn()

    async def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Wait for the lock and return True, or return False if it is still held by someone else after
        `timeout`, which defaults to the one passed to `Client.lock`. With `blocking=False`, do not wait.
        Losing the lock does not cancel your task, so check `lost`."""
        with suppress(WaitTimeout), self._recording_attempt(self._caller(trio.lowlevel.current_task())):
            keeper = _Keeper(await self._take_turn(self._wait_s(blocking, timeout)))
            try:
                self._lock = await self._client.queue_entries.nursery().start(keeper.run)
            except BaseException:
                self._end_turn()
                raise
            self._keeper = keeper
            keeper.outlive(self, self._description)
            return True
        return False

    async def release(self) -> None:
        """Release what `acquire` has taken, even if the caller is being cancelled. Raises `LeaseLost` if the
        lock was lost meanwhile, and RuntimeError if it is not acquired."""
        self._check_release(self._caller(trio.lowlevel.current_task()))
        keeper, self._keeper = self._keeper, None
        if keeper is None:
            raise RuntimeError(
                NOT_ACQUIRED if self._block is None else "this lock can only be released by leaving its block"
            )
        try:
            await keeper.stop()
        finally:
            self._end_turn()

    async def _take_turn(self, timeout_s: float) -> AbstractAsyncContextManager[Lock]:
        """Wait for the other users of this object. Return the lock's block, with the remaining timeout."""
        try:
            self._turn.acquire_nowait()
        except trio.WouldBlock:
            with self._waits.wait(), trio.move_on_at(trio.current_time() + timeout_s) as waiting:
                await self._turn.acquire()
            if waiting.cancelled_caught:
                raise WaitTimeout.of(quoted(self.name), timeout_s) from None
            timeout_s = waiting.deadline - trio.current_time()
        return self._hold(timeout_s, waits=self._waits, value=self.describe())

    def _end_turn(self) -> None:
        self._lock = None
        self._turn.release()


class _Keeper:
    """Runs a lock's block in a task of the client, from `acquire` to `release`."""

    def __init__(self, block: AbstractAsyncContextManager[Lock]) -> None:
        self._block = block
        self._stopping, self._stopped = trio.Event(), trio.Event()
        self._error: Exception | None = None
        self._orphan_description = ""
        """Describes the lock, for the log. It is set only if the program drops the `Mutex` without releasing
        it."""

    def outlive(self, mutex: Mutex, what: str) -> None:
        """Warn if `mutex` is garbage collected before `stop`. The lock stays held."""
        self._finalizer = when_dropped(mutex, partial(self._on_dropped, what))

    def _on_dropped(self, what: str) -> None:
        self._orphan_description = what
        if not self._lock.lease.has_ended:
            warn_of_drop(unreleasable(what))

    async def run(self, task_status: trio.TaskStatus[Lock]) -> None:
        is_started = False
        try:
            async with self._block as self._lock:
                task_status.started(self._lock)
                is_started = True
                await self._stopping.wait()
        except Exception as error:
            if not is_started:
                raise
            self._error = error
            if self._orphan_description:
                log_loss(self._orphan_description, error)
        finally:
            self._stopped.set()

    async def stop(self) -> None:
        self._stopping.set()
        self._finalizer.detach()
        with trio.CancelScope(shield=True):  # bounded by `LeaseLimits.release_timeout_s`
            await self._stopped.wait()
        if self._error is not None:
            raise self._error
