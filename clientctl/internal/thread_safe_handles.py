"""Thread-safe handles to the Trio client's leases, locks, elections and caches, for `clientctl.sync` and
`clientctl.aio`."""

from abc import abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from clientctl import leases
from clientctl.cache import Cache, CacheView, Snapshot
from clientctl.client import Client
from clientctl.election import Election
from clientctl.errors import KeyValueError, LeaseLost
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import Compare
from raftd.shared.tasks.trio_thread import Entered, TrioThread

if TYPE_CHECKING:
    from clientctl.lock import Lock as LockOnTrio


class Lease:
    """A lease that is kept alive while its block runs."""

    def __init__(self, lease: leases.Lease, entered: Entered[Any]) -> None:
        self.on_trio = lease
        self.id = lease.id
        self._entered = entered

    @property
    def ttl(self) -> int:
        """The TTL in seconds that the server granted."""
        return self.on_trio.ttl

    @property
    def lost(self) -> bool:
        """True if the lease has ended, or may have. Always true in a forked child, because the lease belongs
        to the parent."""
        return self._entered.is_over

    def check(self) -> None:
        """Raise `LeaseLost` if the lease is lost."""
        if self.lost:
            raise LeaseLost(errors.NOT_FOUND, f"lease {self.id:016x} expired or revoked")


def usable(lease: Lease | None) -> leases.Lease | None:
    """Return the underlying lease for a lock or a campaign. Raises `LeaseLost` if it is lost, or in a forked
    child, which would otherwise take over its parent's position in the queue."""
    if lease is None:
        return None
    if not isinstance(lease, Lease):
        raise TypeError(f"lease must be that of a `client.lease(…)` block, not {type(lease).__name__}")
    lease.check()
    return lease.on_trio


@dataclass(frozen=True, slots=True)
class Lock:
    """A held lock. `revision` is a fencing token, and `held` a condition for `Client.txn`, as in
    `clientctl.lock.Lock`."""

    key: bytes
    revision: int
    held: Compare
    lease: Lease

    @classmethod
    def of(cls, lock: "LockOnTrio", entered: Entered[Any]) -> "Lock":
        return cls(lock.key, lock.revision, lock.held, Lease(lock.lease, entered))


class _Client(Protocol):
    @property
    def thread(self) -> TrioThread: ...

    @property
    def on_trio(self) -> Client: ...


class OpenElection:
    """A handle to an election. In a forked child, it uses the child's own connection of `client`."""

    def __init__(self, thread: TrioThread, election_on_trio: Election, client: _Client | None = None) -> None:
        self._first_thread = thread
        self._first_election = election_on_trio
        self._client = client

    @property
    def _thread(self) -> TrioThread:
        return self._first_thread if self._client is None else self._client.thread

    @property
    def _election(self) -> Election:
        first = self._first_election
        return first if self._client is None else self._client.on_trio.election(first.name, ttl=first.ttl)


class OpenCache(CacheView):
    """A handle to a running cache."""

    @property
    @abstractmethod
    def on_trio(self) -> Cache:
        """The cache on the client's thread."""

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
