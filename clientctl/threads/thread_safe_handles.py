"""Thread-safe handles to the Trio client's leases, locks, elections, queues and caches, for
`clientctl.sync` and `clientctl.aio`.

The real objects live on the client's `TrioThread`; `on_trio` refers to them. A task there keeps each lease or
lock inside its `async with` block, as a `HeldContext`, for as long as the caller holds it. The `…Handle`
classes have what both clients share, and each client's subclass adds the methods that block or await.
"""

from abc import abstractmethod
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

from clientctl import leases
from clientctl.arguments.durations import Duration
from clientctl.arguments.key_ranges import name_of
from clientctl.cache import Cache, CacheView, Snapshot
from clientctl.client import Client
from clientctl.config import JOB_RETRY_DELAY_MAX_S, JOB_RETRY_DELAY_S
from clientctl.election import Election, Leadership
from clientctl.errors import KeyValueError
from clientctl.handles.waits import Waits
from clientctl.job_queue import Queue
from clientctl.lock import NOT_ACQUIRED, BaseMutex, Mutex, describe_holder
from clientctl.lock import Lock as LockOnTrio
from clientctl.requests import Data
from clientctl.threads.background_client import documented_as
from clientctl.threads.trio_thread import HeldContext, TrioThread
from raftd.shared.pb.rpc_pb2 import Compare
lazy from clientctl.registration import Registration


class Lease:
    """A lease that is kept alive while its block runs. To attach keys, pass it or its `id` as `lease`."""

    def __init__(self, lease: leases.Lease, context: HeldContext[Any]) -> None:
        self.on_trio = lease
        self.id = lease.id
        self._context = context

    def __repr__(self) -> str:
        return repr(self.on_trio)

    @property
    def ttl(self) -> int:
        """The TTL in seconds that the server granted."""
        return self.on_trio.ttl

    @property
    def lost(self) -> bool:
        """True if the lease has ended, or may have. It becomes true before a server can expire the lease, and
        then stays true. Always true in a forked child, because the lease belongs to the parent."""
        return self._context.is_over or self.on_trio.lost

    def check(self) -> None:
        """Raise `LeaseLost` if the lease is lost."""
        if self.lost:
            raise leases.lease_lost(self.id)


def lease_on_trio(lease: Lease | None) -> leases.Lease | None:
    """Return the underlying lease for a lock or a campaign. Raises `LeaseLost` if it is lost, or in a forked
    child, which would otherwise take over its parent's position in the queue."""
    if lease is None:
        return None
    if not isinstance(lease, Lease):
        raise TypeError(f"lease must come from a `client.lease(…)` block, not {type(lease).__name__}")
    lease.check()
    return lease.on_trio


@dataclass(frozen=True, slots=True, repr=False)
class Lock:
    """A held lock. It is the value of a `with client.lock(…)` or `with client.semaphore(…)` block. `key`,
    `revision`, `held` and `lease` are as in `Mutex`."""

    key: bytes
    revision: int
    held: Compare
    lease: Lease

    def __repr__(self) -> str:
        return describe_holder("Lock", self.key, self.revision, self.lost)

    @property
    def lost(self) -> bool:
        """True if the lock is released, its lease is lost, or its key is known to have been deleted."""
        return self.lease.lost

    @classmethod
    def of(cls, lock: LockOnTrio, context: HeldContext[Any]) -> Lock:
        """Return the handle of a Trio client's lock.

        :meta private:
        """
        return cls(lock.key, lock.revision, lock.held, Lease(lock.lease, context))


class _Acquisition(NamedTuple):
    """A lock as its holder sees it, and the context that keeps it on the client's thread."""

    lock: Lock
    context: HeldContext[LockOnTrio]


class ThreadedClient(Protocol):
    """A blocking or asyncio client. In a forked child, both properties return new objects."""

    @property
    def thread(self) -> TrioThread: ...

    @property
    def on_trio(self) -> Client: ...


class MutexHandle(BaseMutex[Lease]):
    """A handle to a lock, or to one permit of a semaphore with several `holders`. A forked child finds it
    released, and acquires it on its own connection."""

    def __init__(
        self,
        client: ThreadedClient,
        name: Data,
        ttl: Duration,
        lease: Lease | None,
        timeout: Duration | None,
        holders: int = 1,
    ) -> None:
        self._acquisition: _Acquisition | None = None
        """The latest acquisition, even after its release. Copy the attribute into a local variable before
        using it, because another thread may replace it."""
        super().__init__(timeout, name_of(name))
        self._client = client
        self._ttl = ttl
        self._lease = lease
        self._holders = holders
        self._mutexes: dict[TrioThread, Mutex] = {}
        """For each client thread, the Trio mutex that serializes the users of this handle. A forked child has
        its own thread, and so its own mutex."""

    def _current_lock(self) -> Lock | None:
        latest = self._acquisition
        return None if latest is None or latest.context.is_left else latest.lock

    def _new_context(self, timeout_s: float) -> HeldContext[LockOnTrio]:
        """Return a context that acquires the lock when it is entered."""
        thread, client = self._client.thread, self._client.on_trio
        if self._holders == 1:
            new_mutex = client.lock(self.name, ttl=self._ttl, lease=lease_on_trio(self._lease))
        else:
            new_mutex = client.semaphore(self.name, self._holders, ttl=self._ttl).new_permit()
        new_mutex._waits = self._waits
        for earlier_thread in self._mutexes.copy():
            if earlier_thread.over.is_set:  # an asyncio client starts a new thread each time it is opened
                self._mutexes.pop(earlier_thread, None)
        mutex = self._mutexes.setdefault(thread, new_mutex)
        return HeldContext(
            thread, partial(mutex.holding, timeout_s), waits_for_leave=True, client=self._client
        )

    def _record_acquisition(self, context: HeldContext[LockOnTrio], on_trio: LockOnTrio) -> Lock:
        lock = Lock.of(on_trio, context)
        self._acquisition = _Acquisition(lock, context)
        return lock

    def _context_to_release(self) -> HeldContext[LockOnTrio]:
        """Return the context that holds the lock. Raises RuntimeError if it is not acquired."""
        latest = self._acquisition
        if latest is None or latest.context.is_left:
            raise RuntimeError(NOT_ACQUIRED)
        return latest.context


class ElectionHandle:
    """A handle to an election. In a forked child, it uses the child's own connection of `client`."""

    def __init__(
        self, thread: TrioThread, election_on_trio: Election, client: ThreadedClient | None = None
    ) -> None:
        self._first_thread = thread
        self._first_election = election_on_trio
        self._client = client

    def __repr__(self) -> str:
        return repr(self._first_election)

    @property
    def _thread(self) -> TrioThread:
        return self._first_thread if self._client is None else self._client.thread

    @property
    def _election(self) -> Election:
        first = self._first_election
        return first if self._client is None else first._with_client(self._client.on_trio)

    def cancel(self) -> None:
        """Make this object's `campaign` and `lead` raise `WaitCancelled` instead of waiting, both in current
        calls and in future ones. A client that already leads keeps leading. This is safe to call from any
        thread or from a signal handler."""
        self._first_election.cancel()


class LeadershipHandle:
    """A handle to a leadership."""

    def __init__(self, thread: TrioThread, leadership: Leadership, lease: Lease) -> None:
        self.key = leadership.key
        self.revision = leadership.revision
        self.held: Compare = leadership.held
        self.lease = lease
        self._thread = thread
        self._leadership = leadership

    def __repr__(self) -> str:
        return describe_holder("Leadership", self.key, self.revision, self.lost)

    @property
    def lost(self) -> bool:
        """True if this client has resigned, its lease is lost, or its key is known to have been deleted."""
        return self.lease.lost or self._leadership.lost


class RegistrationHandle:
    """A handle to a registration."""

    def __init__(self, thread: TrioThread, registration: Registration) -> None:
        self.key = registration.key
        self._thread = thread
        self._registration = registration

    def __repr__(self) -> str:
        return repr(self._registration)

    @property
    def value(self) -> bytes:
        """The value that is kept in the cluster."""
        return self._registration.value

    @property
    def is_registered(self) -> bool:
        """False while the key is known to be missing or to belong to a later registration, or may have
        expired."""
        return self._registration.is_registered


class _QueueOfClient(NamedTuple):
    client: Client
    queue: Queue


class QueueHandle:
    """A handle to a job queue. In a forked child, it uses the child's own connection of `client`."""

    def __init__(
        self,
        client: ThreadedClient,
        name: Data,
        ttl: Duration,
        retry_delay: Duration = JOB_RETRY_DELAY_S,
        max_retry_delay: Duration = JOB_RETRY_DELAY_MAX_S,
    ) -> None:
        self.name = name_of(name)
        self._client = client
        self._options = {"ttl": ttl, "retry_delay": retry_delay, "max_retry_delay": max_retry_delay}
        self._cached_queue = _QueueOfClient(client.on_trio, client.on_trio.queue(name, **self._options))
        self._work_waits = Waits()

    def __repr__(self) -> str:
        return repr(self._queue)

    @documented_as(Queue.stop)
    def stop(self) -> None:
        self._work_waits.cancel()

    @property
    def _queue(self) -> Queue:
        # The Trio client is replaced after a fork, and when an asyncio client is entered again.
        cached, current = self._cached_queue, self._client.on_trio
        if cached.client is not current:
            cached = self._cached_queue = _QueueOfClient(current, current.queue(self.name, **self._options))
        return cached.queue


class CacheHandle(CacheView):
    """A handle to a running cache."""

    @property
    @abstractmethod
    def on_trio(self) -> Cache:
        """The cache on the client's thread.

        :meta private:
        """

    def __repr__(self) -> str:
        return repr(self.on_trio)

    def snapshot(self) -> Snapshot:
        return self.on_trio.snapshot()

    @property
    def is_stale(self) -> bool:
        """False only if the cache is known to reflect every change older than `stale_after` seconds."""
        return self.on_trio.is_stale

    @property
    def error(self) -> KeyValueError | None:
        """Why the last attempt to reach a server failed; None after a success."""
        return self.on_trio.error
