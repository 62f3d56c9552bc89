"""Elections by name, by etcd's recipe: the client whose key is the first in the queue leads, and the key's
value is what it proclaims.
"""

from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Self

from clientctl.config import LeaseLimits
from clientctl.errors import Compacted, LeaseLost
from clientctl.internal.wait_queue import KeyQueue, QueueClient, QueueEntry, leave, repeat
from clientctl.leases import Lease
from clientctl.requests import Data, put_request, to_bytes, txn_request, watch_request
from clientctl.watch import Watch
from raftd.shared import errors
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import RangeResponse, TxnResponse


class Leadership:
    """An election that is won. `key` is the leader's key; `revision` is a fencing token, as that of a lock;
    `held` is a condition for `Client.txn`: do this only while this client leads.
    """

    def __init__(self, client: QueueClient, place: QueueEntry, lease: Lease, limits: LeaseLimits) -> None:
        self.key = place.key
        self.revision = place.revision
        self.lease = lease
        self.held = place.held
        self._client = client
        self._limits = limits

    async def proclaim(self, value: Data) -> TxnResponse:
        """Show another value to observers. Raises `LeaseLost` when another client leads by now."""
        request = txn_request([self.held], [put_request(self.key, value, lease=self.lease.id)])
        reply = await repeat(lambda: self._client.execute_txn(request), self._limits)
        if not reply.succeeded:
            raise LeaseLost(errors.NOT_FOUND, "no longer the leader of the election")
        return reply

    async def resign(self) -> None:
        """Let the next candidate lead. Leaving the campaign does so too."""
        await leave(self._client, self.key, self._limits)


class Election:
    """Made by `Client.election`: `campaign` to lead, `leader` and `observe` to see which client does."""

    def __init__(self, client: QueueClient, name: bytes, ttl: int, limits: LeaseLimits) -> None:
        self._client = client
        self.name = name
        self._queue = KeyQueue(client, name, limits)
        self.ttl = ttl
        self._limits = limits

    @asynccontextmanager
    async def campaign(
        self, value: Data = b"", *, lease: Lease | None = None, timeout: float | None = None
    ) -> AsyncIterator[Leadership]:
        """Stand for election: the block begins once the election is won, and leaving it resigns.

        When the lease is lost, the block is cancelled, and leaving it raises `LeaseLost`. The candidacy ends
        with `lease`, or with a lease of its own. Raises `WaitTimeout` if another candidate still leads after
        `timeout` seconds.
        """
        async with self._queue.first_place(to_bytes(value), self.ttl, lease, timeout) as (place, held_by):
            yield Leadership(self._client, place, held_by, self._limits)

    async def leader(self) -> KeyValue | None:
        """Return the key and value of the leader, or None when there is none."""
        reply = await self.first()
        return reply.kvs[0] if reply.kvs else None

    async def first(self) -> RangeResponse:
        """Return the same as `leader`, as the server's reply with its header."""
        return await self._queue.first()

    def observe(self) -> "Observation":
        """Return an async iterator over the leaders' keys and values, from the present one on.

        It shows everything that a leader proclaims, but may miss a leader who resigns at once. It does not
        end by itself: `close` it, or use it as a context manager.
        """
        return Observation(self._client, self, self._queue.prefix, self._limits)


class Observation:
    """Made by `Election.observe`."""

    def __init__(self, client: QueueClient, election: Election, prefix: bytes, limits: LeaseLimits) -> None:
        self._client = client
        self._election = election
        self._prefix = prefix
        self._limits = limits
        self._watch: Watch | None = None
        # True while nobody leads: then the watch is for any new key of the queue, and not for the leader's.
        self._is_vacant = False
        self._replies: deque[RangeResponse] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KeyValue:
        return (await self.receive()).kvs[0]

    async def receive(self) -> RangeResponse:
        """Return the next step of the iteration, with the header of the server's answer."""
        while not self._replies:
            if self._watch is None:
                await self._find_leader()
            else:
                await self._follow(self._watch)
        return self._replies.popleft()

    def close(self) -> None:
        """End the observation."""
        if self._watch is not None:
            self._watch.close()
        self._watch = None

    async def _find_leader(self) -> None:
        """Read which client leads, and watch its key, or the whole queue when nobody leads."""
        reply = await repeat(self._election.first, self._limits)
        start = reply.header.revision + 1
        self._is_vacant = not reply.kvs
        if reply.kvs:
            self._replies.append(RangeResponse(header=reply.header, kvs=reply.kvs))
            request = watch_request(reply.kvs[0].key, start_revision=start)
        else:
            request = watch_request(self._prefix, prefix=True, start_revision=start, filters=["nodelete"])
        self._watch = self._client.watch_request(request)

    async def _follow(self, watch: Watch) -> None:
        try:
            response = await watch.receive()
        except Compacted:
            # The connection was lost for so long that events may have been compacted: read the leader again.
            self.close()
            return
        for event in response.events:
            if self._is_vacant or event.type == Event.DELETE:
                self.close()
                return
            self._replies.append(RangeResponse(header=response.header, kvs=[event.kv]))
