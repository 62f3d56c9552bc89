"""Named elections, using etcd's recipe: the client with the oldest key in the queue leads, and publishes that
key's value."""

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable

import trio

from clientctl.arguments.durations import Duration
from clientctl.config import LeaseLimits
from clientctl.errors import Compacted, LeaseLost
from clientctl.handles.blocks import trio_block
from clientctl.handles.decorators import refuse_generator
from clientctl.handles.waits import Reader, Waits
from clientctl.leases import Lease
from clientctl.lock import describe_holder
from clientctl.recipes.leading import Terms
from clientctl.recipes.wait_queue import KeyQueue, QueueClient, Turn
from clientctl.requests import Data, put_request, to_bytes, txn_request, watch_request
from clientctl.watch import Watch
from raftd.shared import errors
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import RangeResponse, TxnResponse

__all__ = ["Election", "Leadership"]


class Leadership:
    """Leadership of an election. `key` is the leader's key, and `revision` is a fencing token, as for a lock.
    `held` is a condition for `Client.txn` that is true only while this client leads."""

    def __init__(self, client: QueueClient, turn: Turn, lease: Lease, limits: LeaseLimits) -> None:
        self.key = turn.entry.key
        self.revision = turn.entry.revision
        self.lease = lease
        self.held = turn.key.condition
        self._client = client
        self._turn = turn
        self._limits = limits

    def __repr__(self) -> str:
        return describe_holder("Leadership", self.key, self.revision, self.lost)

    @property
    def lost(self) -> bool:
        """True if this client has resigned, its lease is lost, or its key is known to have been deleted."""
        return self._turn.is_lost

    async def proclaim(self, value: Data) -> TxnResponse:
        """Publish a new value to observers. Raises `LeaseLost` if this client no longer leads."""
        request = txn_request([self.held], [put_request(self.key, value, lease=self.lease.id)])
        with self.lease.guard():
            reply = await self._client.outages.retry_until_done(lambda: self._client.execute_txn(request))
        if not reply.succeeded:
            raise LeaseLost(errors.NOT_FOUND, "no longer the leader of the election")
        return reply

    async def resign(self) -> None:
        """Give up leadership, so that the next candidate can lead. Leaving the `campaign` block also
        resigns."""
        await self._turn.entry.leave()


class Election:
    """Returned by `Client.election`. Use `lead` or `campaign`, and `leader` or `observe` to see who leads."""

    def __init__(self, client: QueueClient, name: bytes, ttl: int, limits: LeaseLimits) -> None:
        self._client = client
        self.name = name
        self._queue = KeyQueue(client, name, limits)
        self.ttl = ttl
        self._waits = Waits()
        self._limits = limits

    def __repr__(self) -> str:
        return f"<Election {quoted(self.name)}, ttl {self.ttl} s>"

    @trio_block
    async def campaign(
        self, value: Data = b"", *, lease: Lease | None = None, timeout: Duration | None = None
    ) -> AsyncIterator[Leadership]:
        """Campaign for leadership. The block runs once the election is won, and leaving it resigns.

        The candidacy is tied to `lease`, or to a new lease. If the lease is lost, the block is cancelled, and
        leaving it raises `LeaseLost`. Raises `WaitTimeout` if another candidate still leads after `timeout`
        seconds.
        """
        async with self._queue.acquire(to_bytes(value), self.ttl, lease, timeout, self._waits) as turn:
            yield Leadership(self._client, turn, turn.entry.lease, self._limits)

    async def lead[Value](
        self, function: Callable[[Leadership], Awaitable[Value]], *, value: Data = b""
    ) -> Value:
        """Like `Client.lead`, with this election's name and `ttl`."""
        refuse_generator(function)
        terms = Terms(self.name, self._client.queue_entries.nursery().start_soon)
        while True:
            with terms:
                async with self.campaign(value) as leadership:
                    terms.on_elected(leadership)
                    return await function(leadership)
            await self._pause()

    async def _pause(self) -> None:
        """Wait between two terms. Otherwise `lead` would campaign in a tight loop if its function fails at
        once."""
        with self._waits.wait():
            await trio.sleep(self._limits.renewal_pause_min_s)

    def cancel(self) -> None:
        """Make this object's `campaign` and `lead` raise `WaitCancelled` instead of waiting, both in current
        calls and in future ones. A client that already leads keeps leading. This is safe to call from any
        thread or from a signal handler."""
        self._waits.cancel()

    def _with_client(self, client: QueueClient) -> Election:
        """Return a copy of this election that uses `client`. Calling `cancel` on either object cancels
        both."""
        other = Election(client, self.name, self.ttl, self._limits)
        other._waits = self._waits
        return other

    async def leader(self) -> KeyValue | None:
        """Return the key and value of the leader, or None when there is none."""
        reply = await self.first()
        return reply.kvs[0] if reply.kvs else None

    async def first(self) -> RangeResponse:
        """Like `leader`, but return the server's full reply, including its header."""
        return await self._queue.first()

    def observe(self) -> Observation:
        """Return an async iterator over the key and value of each leader, starting with the current one.

        It yields every value that a leader proclaims, but may miss a leader that resigns immediately. It
        ends when it is closed or garbage collected, or its `with` block ends.
        """
        return Observation(self._client, self, self._queue.prefix, self._limits)


class Observation(Reader[KeyValue]):
    """The iterator that `Election.observe` returns."""

    def __init__(self, client: QueueClient, election: Election, prefix: bytes, limits: LeaseLimits) -> None:
        super().__init__()
        self._client = client
        self._election = election
        self._prefix = prefix
        self._limits = limits
        self._watch: Watch | None = None
        # True while there is no leader. The watch then covers the whole queue instead of the leader's key.
        self._is_vacant = False
        self._replies: deque[RangeResponse] = deque()
        self._read_lock = trio.Lock()

    def __repr__(self) -> str:
        return f"<Observation of the election {quoted(self._election.name)}>"

    async def _next_item(self) -> KeyValue:
        return (await self.receive()).kvs[0]

    async def receive(self) -> RangeResponse:
        """Return the next leader or proclaimed value, with the header of the server's response."""
        with self._waits.wait():
            async with self._read_lock:
                while not self._replies:
                    if self._watch is None:
                        await self._find_leader()
                    else:
                        await self._follow(self._watch)
                return self._replies.popleft()

    def close(self) -> None:
        """Stop observing. A loop that is waiting ends."""
        super().close()
        self._stop_watching()

    def _stop_watching(self) -> None:
        if self._watch is not None:
            self._watch.close()
        self._watch = None

    async def _find_leader(self) -> None:
        """Read the current leader and watch its key, or watch the whole queue if there is no leader."""
        reply = await self._client.outages.retry_until_done(self._election.first)
        self._waits.check()  # if `close` was called during the read, a new watch would never be closed
        start_revision = reply.header.revision + 1
        self._is_vacant = not reply.kvs
        if reply.kvs:
            self._replies.append(RangeResponse(header=reply.header, kvs=reply.kvs))
            request = watch_request(reply.kvs[0].key, start_revision=start_revision)
        else:
            request = watch_request(
                self._prefix, prefix=True, start_revision=start_revision, filters=["nodelete"]
            )
        self._watch = self._client.watch_request(request)

    async def _follow(self, watch: Watch) -> None:
        try:
            response = await watch.receive()
        except Compacted:
            # The connection was lost for so long that events may have been compacted: read the leader again.
            self._stop_watching()
            return
        for event in response.events:
            if self._is_vacant or event.type == Event.DELETE:
                self._stop_watching()
                return
            self._replies.append(RangeResponse(header=response.header, kvs=[event.kv]))
