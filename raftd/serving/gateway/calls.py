"""Adapts an HTTP request to the `Call` interface that gRPC handlers expect."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from raftd.serving.gateway.routes import Route
from raftd.serving.transport.admission import Account
from raftd.serving.transport.local_calls import AwaitedCall
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.flow_control import Stream, detached_stream

_REPLY_OVERHEAD_BYTES: Final = 64


class _Replies:
    """Queues a stream's replies for the task that writes the HTTP response."""

    def __init__(self) -> None:
        self.waiting: list[Serialized] = []
        self.read_bytes = self.unsent_bytes = 0
        self.changed = trio.Event()

    def send_messages(self, stream: Stream, messages: Sequence[Serialized]) -> None:
        self.waiting += messages
        self.unsent_bytes += _size_bytes(messages)
        self.changed.set()

    def on_taken(self, stream: Stream, size: int) -> None:
        """Do nothing: all requests have already been read, so there is no flow control."""


def _size_bytes(messages: Sequence[Serialized]) -> int:
    return sum(_REPLY_OVERHEAD_BYTES + len(message) for message in messages)


async def call_stream(
    route: Route,
    requests: Sequence[bytes],
    call: AwaitedCall,
    account: Account,
    reply: Callable[[Serialized], Awaitable[None]],
) -> None:
    """Make a streaming call, and pass its replies to `reply` as they come. A slow `reply` applies
    backpressure to the handler. Raises Status."""
    serialized = list(requests)
    call.request = None if route.method.client_streaming else serialized.pop(0)
    replies = _Replies()
    call.carry(replies, detached_stream())
    call.on_messages(serialized, True)

    async def answer() -> None:
        await call.run(account)
        call.on_closed()
        replies.changed.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        while replies.waiting or not call.is_finished:
            await replies.changed.wait()
            batch, replies.waiting, replies.changed = replies.waiting, [], trio.Event()
            for message in batch:
                await reply(message)
                await trio.lowlevel.checkpoint()
            if batch:
                replies.unsent_bytes -= _size_bytes(batch)
                call.on_writable()
    if call.status is not None:
        raise call.status
