"""Thread-safe handles to the Trio client's leases, locks, elections, queues and caches, for
`clientctl.sync` and `clientctl.aio`."""

from abc import abstractmethod
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from clientctl import leases
from clientctl.arguments.durations import Duration
from clientctl.cache import Cache, CacheView, Snapshot
from clientctl.client import Client
from clientctl.config import JOB_RETRY_DELAY_MAX_S, JOB_RETRY_DELAY_S
from clientctl.election import Election, Leadership
from clientctl.errors import KeyValueError
from clientctl.job_queue import Queue
from clientctl.lock import NOT_ACQUIRED, BaseMutex, Mutex, describe_holder
from clientctl.lock import Lock as LockOnTrio
from clientctl.requests import Data, to_bytes
from clientctl.threads.trio_thread import Entered, TrioThread
from raftd.shared.pb.rpc_pb2 import Compare


class Lease:
    """A lease that is kept alive while its block runs. To attach keys, pass it or its `id` as `lease`."""

    def __init__(self, lease: leases.Lease, entered: Entered[Any]) -> None:
        self.on_trio = lease
        self.id = lease.id
        self._entered = entered

    def __repr__(self) -> str:
        return repr(self.on_trio)

    @property
    def ttl(self) -> int:
        """The TTL in seconds that the server granted."""
        return self.on_trio.ttl

    @property
    def lost(self) -> bool:
        """True if the lease has ended, or may have. It turns true before a server can expire the lease, and
        stays true. Always true in a forked child, because the lease belongs to the parent."""
        return self._entered.is_over or self.on_trio.lost

    def check(self) -> None:
        """Raise `LeaseLost` if the lease is lost."""
        if self.lost:
            raise leases.lease_lost(self.id)


def usable(lease: Lease | None) -> leases.Lease | None:
    """Return the underlying lease for a lock or a campaign. Raises `LeaseLost` if it is lost, or in a forked
    child, which would otherwise take over its parent's position in the queue."""
    if lease is None:
        return None
    if not isinstance(lease, Lease):
        raise TypeError(f"lease must be that of a `client.lease(…)` block, not {type(lease).__name__}")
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
        """True if the lock is released or its lease is lost. It turns true before the next holder starts."""
        return self.lease.lost

    @classmethod
    def of(cls, lock: LockOnTrio, entered: Entered[Any]) -> "Lock":
        """Return the handle of a Trio client's lock.

        :meta private:
        """
        return cls(lock.key, lock.revision, lock.held, Lease(lock.lease, entered))


class _Client(Protocol):
    @property
    def thread(self) -> TrioThread: ...

    @property
    def on_trio(self) -> Client: ...


class OpenMutex(BaseMutex[Lease]):
    """A handle to a lock, or to one permit of a semaphore with several `holders`. A forked child finds it
    released, and acquires it on its own connection."""

    def __init__(
        self,
        client: _Client,
        name: Data,
        ttl: Duration,
        lease: Lease | None,
        timeout: Duration | None,
        holders: int = 1,
    ) -> None:
        self._hold: tuple[Entered[LockOnTrio], Lock] | None = None
        super().__init__(timeout, to_bytes(name))
        self._client, self._ttl, self._lease, self._holders = client, ttl, lease, holders
        self._mutexes: dict[TrioThread, Mutex] = {}

    def _current(self) -> Lock | None:
        hold = self._hold
        return None if hold is None or hold[0].is_left else hold[1]

    def _attempt(self, timeout_s: float) -> Entered[LockOnTrio]:
        """Return the block that will hold the lock. It has not begun."""
        thread, client = self._client.thread, self._client.on_trio
        if self._holders == 1:
            fresh = client.lock(self.name, ttl=self._ttl, lease=usable(self._lease))
        else:
            fresh = client.semaphore(self.name, self._holders, ttl=self._ttl).new_permit()
        mutex = self._mutexes.setdefault(thread, fresh)
        return Entered(thread, partial(mutex.holding, timeout_s), lingers=True)

    def _note(self, entered: Entered[LockOnTrio], on_trio: LockOnTrio) -> Lock:
        lock = Lock.of(on_trio, entered)
        self._hold = entered, lock
        return lock

    def _to_release(self) -> Entered[LockOnTrio]:
        hold = self._hold
        if hold is None or hold[0].is_left:
            raise RuntimeError(NOT_ACQUIRED)
        return hold[0]


class OpenElection:
    """A handle to an election. In a forked child, it uses the child's own connection of `client`."""

    def __init__(self, thread: TrioThread, election_on_trio: Election, client: _Client | None = None) -> None:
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
        return first if self._client is None else self._client.on_trio.election(first.name, ttl=first.ttl)


class OpenLeadership:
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
        """True if this client has resigned or its lease is lost. It turns true before the next one leads."""
        return self.lease.lost or self._leadership.lost


class OpenQueue:
    """A handle to a job queue. In a forked child, it uses the child's own connection of `client`."""

    def __init__(
        self,
        client: _Client,
        name: Data,
        ttl: Duration,
        retry_delay: Duration = JOB_RETRY_DELAY_S,
        max_retry_delay: Duration = JOB_RETRY_DELAY_MAX_S,
    ) -> None:
        self.name = to_bytes(name)
        self._client = client
        self._options = {"ttl": ttl, "retry_delay": retry_delay, "max_retry_delay": max_retry_delay}
        self._bound = client.on_trio, client.on_trio.queue(name, **self._options)

    def __repr__(self) -> str:
        return repr(self._queue)

    @property
    def _queue(self) -> Queue:
        # The Trio client is another one after a fork, and when an asyncio client is entered again.
        bound, current = self._bound, self._client.on_trio
        if bound[0] is not current:
            bound = self._bound = current, current.queue(self.name, **self._options)
        return bound[1]


class OpenCache(CacheView):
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
