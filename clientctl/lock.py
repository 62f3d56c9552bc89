"""Named locks, using etcd's recipe: the client with the oldest key in the queue holds the lock."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from clientctl.config import LeaseLimits
from clientctl.internal.wait_queue import KeyQueue, QueueClient, QueueEntry
from clientctl.leases import Lease
from raftd.shared.pb.rpc_pb2 import Compare


class Lock:
    """A held lock. `key` is the holder's key.

    `revision` is a fencing token: it increases with each new holder, so a resource guarded by the lock can
    reject requests from earlier holders.
    """

    def __init__(self, place: QueueEntry, lease: Lease) -> None:
        self.key = place.key
        self.revision = place.revision
        self.lease = lease
        self._entry = place

    @property
    def held(self) -> Compare:
        """A condition for `Client.txn` that is true only while the lock is held."""
        return self._entry.held


@asynccontextmanager
async def hold(
    client: QueueClient,
    name: bytes,
    ttl: int,
    lease: Lease | None,
    limits: LeaseLimits,
    timeout: float | None = None,
) -> AsyncIterator[Lock]:
    """Hold a lock while the block runs. See `Client.lock`."""
    async with KeyQueue(client, name, limits).acquire(b"", ttl, lease, timeout) as (place, held_by):
        yield Lock(place, held_by)
