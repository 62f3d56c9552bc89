"""Locks by name, by etcd's recipe: the client whose key is the first in the queue holds the lock."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from clientctl.config import LeaseLimits
from clientctl.internal.wait_queue import KeyQueue, QueueClient, QueueEntry
from clientctl.leases import Lease
from raftd.shared.pb.rpc_pb2 import Compare


class Lock:
    """A lock that is held. `key` is the holder's key.

    `revision` grows from holder to holder. It is a fencing token: a resource that the lock guards can refuse
    requests with a lower one, because they come from earlier holders.
    """

    def __init__(self, place: QueueEntry, lease: Lease) -> None:
        self.key = place.key
        self.revision = place.revision
        self.lease = lease
        self._place = place

    @property
    def held(self) -> Compare:
        """A condition for `Client.txn`: do this only while the lock is held."""
        return self._place.held


@asynccontextmanager
async def hold(
    client: QueueClient,
    name: bytes,
    ttl: int,
    lease: Lease | None,
    limits: LeaseLimits,
    timeout: float | None = None,
) -> AsyncIterator[Lock]:
    """Hold a lock while the block runs. `Client.lock` describes it."""
    async with KeyQueue(client, name, limits).first_place(b"", ttl, lease, timeout) as (place, held_by):
        yield Lock(place, held_by)
