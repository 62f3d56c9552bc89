"""The wait queue behind locks and elections: keys under a common prefix, ordered by create revision. The
first one owns the name, and the others wait for their predecessors.

The node runs `raftd.shared.etcd.lock_recipe` on behalf of its callers.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.kv import StateMachine
from raftd.services.reads import range_read
from raftd.services.unary import Unary
from raftd.serving.admission.unsent import Backlog
from raftd.serving.transport.local_calls import own_call
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd import lock_recipe
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.log import get_logger
from raftd.shared.pb import kv_pb2, rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call
from raftd.watch.hub import Watcher, WatchersOutbox
from raftd.watch.publisher import Publisher
from raftd.watch.range_index import key_range

log = get_logger()

DEFAULT_TTL_S: Final = 60
"""The TTL of the lease created for a caller that has none, as in etcd."""


@dataclass(frozen=True, slots=True)
class QueueEntry:
    """A caller's position in a queue. It is lost when the key is deleted, for example when its lease
    expires."""

    key: bytes
    revision: int
    """The key's create revision; the lowest one is first."""
    header: rpc_pb2.ResponseHeader
    value: bytes
    lease: int
    is_first: bool = False
    """True if nobody was ahead when it was entered."""


class KeyQueues:
    """A node's queue operations. All of them may raise Status."""

    def __init__(self, unary: Unary, state_machine: StateMachine, publisher: Publisher) -> None:
        self.unary = unary
        self._state_machine = state_machine
        self._publisher = publisher

    async def lease(self, lease: int, call: Call) -> int:
        """Return the caller's lease, or grant a new one, which is never renewed."""
        if lease:
            return lease
        grant = rpc_pb2.LeaseGrantRequest(TTL=DEFAULT_TTL_S).SerializeToString()
        reply = await self.unary.write(Kind.LEASE_GRANT, grant, call.deadline, call.user)
        return rpc_pb2.LeaseGrantResponse.FromString(reply).ID

    async def enter(self, name: bytes, lease: int, value: bytes, call: Call) -> QueueEntry:
        """Join the end of the queue. A caller that is already queued keeps its position and value."""
        key = lock_recipe.key_of(name, lease)
        reply = await self.execute(lock_recipe.entry(name, lease, value), call)
        is_first = lock_recipe.is_first(key, reply)
        if reply.succeeded:
            return QueueEntry(key, reply.header.revision, reply.header, value, lease, is_first)
        found = reply.responses[0].response_range.kvs[0]
        return QueueEntry(key, found.create_revision, reply.header, found.value, lease, is_first)

    async def wait_for_turn(
        self, name: bytes, entry: QueueEntry, call: Call
    ) -> rpc_pb2.ResponseHeader | None:
        """Wait until the entry is first in the queue, and return the header of the read that showed this.

        Return None as soon as the entry is lost, for example because its lease expired. If cancelled, leave
        the queue, unless the entry is already first.
        """
        if entry.is_first:
            return entry.header
        read = partial(self.range, call=call)

        def warn(key: bytes) -> None:
            shown = {"name": lock_recipe.quoted(name), "key": lock_recipe.quoted(key)}
            log.warning("a lock is waiting for an unrelated key under its prefix", **shown)

        try:
            return await lock_recipe.wait_for_turn(
                name, entry.key, entry.revision, read, partial(self._until_deleted, entry.key), warn
            )
        except lock_recipe.Obstructed as error:
            await self._withdraw(name, entry, call)
            raise Status(errors.FAILED_PRECONDITION, str(error)) from None
        except trio.Cancelled:
            await self._withdraw(name, entry, call)
            raise

    async def _withdraw(self, name: bytes, entry: QueueEntry, call: Call) -> None:
        with trio.move_on_after(ATTEMPT_S, shield=True):
            await self.execute(
                lock_recipe.withdrawal(name, entry.key, entry.revision), own_call(user=call.user)
            )

    async def _until_deleted(self, own: bytes, other: bytes, start_revision: int) -> None:
        """Wait until one of the keys is deleted, or may have been."""
        async with self.watching([(other, b""), (own, b"")], start_revision) as events:
            while True:
                reply = await events.receive()
                if reply.canceled or any(event.type == event.DELETE for event in reply.events):
                    return

    async def leave(self, key: bytes, revision: int, call: Call) -> rpc_pb2.ResponseHeader:
        """Leave the queue. Does nothing if the entry is already lost."""
        reply = await self.execute(lock_recipe.release(key, revision), call)
        return reply.header

    async def change(self, key: bytes, revision: int, lease: int, value: bytes, call: Call) -> bool:
        """Change an entry's value, keeping its position. Return False if the entry is lost."""
        reply = await self.execute(lock_recipe.change(key, revision, lease, value), call)
        return reply.succeeded

    async def first(self, name: bytes, call: Call) -> tuple[rpc_pb2.ResponseHeader, kv_pb2.KeyValue | None]:
        """Return the response header and the first key in the queue, if any."""
        found = await self.range(lock_recipe.first(name), call)
        return found.header, found.kvs[0] if found.kvs else None

    async def execute(self, request: rpc_pb2.TxnRequest, call: Call) -> rpc_pb2.TxnResponse:
        reply = await self.unary.write(Kind.TXN, request.SerializeToString(), call.deadline, call.user)
        return rpc_pb2.TxnResponse.FromString(reply)

    async def range(self, request: rpc_pb2.RangeRequest, call: Call) -> rpc_pb2.RangeResponse:
        read = range_read(self._state_machine, request, call.user)
        return rpc_pb2.RangeResponse.FromString(bytes(await self.unary.read_any(read, call)))

    @asynccontextmanager
    async def watching(
        self, ranges: Sequence[tuple[bytes, bytes]], start_revision: int
    ) -> AsyncIterator[Events]:
        """Watch ranges, given as (key, range_end), from within this process."""
        events = Events(self._publisher)
        try:
            for number, (key, range_end) in enumerate(ranges):
                self._publisher.hub.add(
                    Watcher(events.outbox, number, key_range(key, range_end), start_revision)
                )
            yield events
        finally:
            self._publisher.hub.leave(events.outbox)


class Events:
    """The events of one watch, for one task."""

    def __init__(self, publisher: Publisher) -> None:
        self._publisher = publisher
        self._filled = trio.Event()
        self.outbox = WatchersOutbox(
            lambda: self._filled.set(), lambda _: False, Backlog(None, config.WATCH_OUTBOX_BYTES)
        )

    async def receive(self) -> rpc_pb2.WatchResponse:
        """Return the next response of any kind. A response with `canceled`, for example after a compaction,
        is the last. Raises Status if the watch has failed."""
        while not len(self.outbox):
            self._publisher.wake_catch_up()
            self._filled = trio.Event()
            await self._filled.wait()
        reply = rpc_pb2.WatchResponse.FromString(bytes(self.outbox.take()))
        if reply.cancel_reason:
            raise Status(errors.INTERNAL, reply.cancel_reason)
        return reply
