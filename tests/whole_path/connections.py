"""The two ways to the cluster: by clientctl's library, and by etcd's plain calls.

`call` and `follow` raise `KeyValueError`. `follow` hands on the answers to a watch, that of its creation
first, and goes on over failures.
"""

from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Self

import trio
from google.protobuf.message import Message

from clientctl.client import Client
from clientctl.connection.link import LEADER_WANTED, METHOD_OF, WATCH
from clientctl.errors import Compacted, error_of_unary_write
from clientctl.leases import renew_once
from raftd.shared import errors
from raftd.shared import rpc_pb2 as rpc
from raftd.shared.transport.channel import Channel, connect
from raftd.shared.transport.stream import StreamEnded
from tests.whole_path.actor import RETRY_S

Take = Callable[[rpc.WatchResponse], None]
PROGRESS_AFTER_S = 0.7
"""A plain watch that hears nothing for so long asks for its progress."""


class Library(Client):
    async def call(self, request: Message, timeout: float) -> Message:
        match request:
            case rpc.PutRequest():
                return await self.execute_put(request, timeout=timeout)
            case rpc.RangeRequest():
                return await self.execute_range(request, timeout=timeout)
            case rpc.DeleteRangeRequest():
                return await self.execute_delete(request, timeout=timeout)
            case rpc.TxnRequest():
                return await self.execute_txn(request, timeout=timeout)
            case rpc.CompactionRequest():
                return await self.compact(request.revision, timeout=timeout)
            case rpc.LeaseGrantRequest():
                return await self.lease_grant(request.TTL, lease_id=request.ID, timeout=timeout)
            case rpc.LeaseRevokeRequest():
                return await self.lease_revoke(request.ID, timeout=timeout)
        return await self.lease_keep_alive(request.ID, timeout=timeout)

    async def follow(self, request: rpc.WatchCreateRequest, take: Take) -> None:
        async with self.watch_request(request) as watch:
            take(rpc.WatchResponse(header={"revision": watch.created_revision}, created=True))
            while True:
                take(await watch.receive())


class Plain:
    """Sends a call once, and turns to the next server after a failure. It hides nothing of a watch."""

    def __init__(self, channels: Sequence[Channel]) -> None:
        self._channels = deque(channels)

    @classmethod
    @asynccontextmanager
    async def to(cls, endpoints: Sequence[str]) -> AsyncIterator[Self]:
        async with AsyncExitStack() as stack:
            yield cls([await stack.enter_async_context(connect(endpoint)) for endpoint in endpoints])

    async def call(self, request: Message, timeout: float) -> Message:
        channel = self._channels[0]
        try:
            if not isinstance(request, rpc.LeaseKeepAliveRequest):
                return await channel.unary(METHOD_OF[type(request)], request, timeout=timeout)
            with trio.move_on_after(timeout):
                return await renew_once(channel, request.ID)
            raise errors.Status(*errors.TIMEOUT)
        except errors.Status as status:
            if status.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED):
                self._leave(channel)
            raise error_of_unary_write(status) from None

    async def follow(self, request: rpc.WatchCreateRequest, take: Take) -> None:
        while True:
            channel = self._channels[0]
            with suppress(errors.Status, StreamEnded):
                await _follow_at(channel, request, take)
            self._leave(channel)
            await trio.sleep(RETRY_S)

    def _leave(self, channel: Channel) -> None:
        if channel is self._channels[0]:
            self._channels.rotate(-1)


async def _follow_at(channel: Channel, request: rpc.WatchCreateRequest, take: Take) -> None:
    """Watch at one server, and keep the start of `request` at the next revision to be seen."""
    async with channel.stream(WATCH["Watch"], metadata=LEADER_WANTED) as stream:
        await stream.send(rpc.WatchRequest(create_request=request))
        while True:
            responses = []
            with trio.move_on_after(PROGRESS_AFTER_S):
                responses = await stream.receive_all()
            if not responses and request.start_revision:
                await stream.send(rpc.WatchRequest(progress_request={}))
            for response in responses:
                if response.compact_revision:
                    raise Compacted(response.compact_revision)
                if response.canceled:
                    return
                take(response)
                if not (response.created and request.start_revision):
                    seen = (
                        response.events[-1].kv.mod_revision if response.events else response.header.revision
                    )
                    request.start_revision = max(request.start_revision, seen + 1)
