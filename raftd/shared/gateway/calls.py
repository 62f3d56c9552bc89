"""Adapts an HTTP request to the `Call` interface that gRPC handlers expect."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial

import trio
from google.protobuf.message import Message

from raftd.shared import errors
from raftd.shared.errors import Status, status_for
from raftd.shared.gateway import limits
from raftd.shared.gateway.routes import Route
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.flow_control import Stream
from raftd.shared.tls.identity import Identity
from raftd.shared.transport.call import Call
from raftd.shared.transport.server.grpc_server import log_unexpected
from raftd.shared.transport.service import Method
from raftd.shared.usage.limits import LARGE_REQUEST_BYTES
from raftd.shared.usage.registry import is_long


def http_call(method: Method, peer: str, metadata: Mapping[str, str], identity: Identity | None) -> Call:
    """Return a call without a deadline. `metadata` holds the Grpc-Metadata-* headers, without that prefix."""
    call = Call(method, tuple(metadata.items()), None, peer)
    call.identity = identity
    return call


def own_call(peer: str, deadline: float) -> Call:
    """Return an internal call, with which a page of this server invokes a handler directly."""
    call = http_call(Method.unknown(peer), peer, {}, None)
    call.deadline = deadline
    return call


class _Replies:
    """Queues a stream's replies for the task that writes the HTTP response."""

    def __init__(self) -> None:
        self.waiting: list[Serialized] = []
        self.unsent_bytes = 0
        self.changed = trio.Event()

    def send_messages(self, stream: Stream, messages: Sequence[Serialized]) -> None:
        self.waiting += messages
        self.unsent_bytes += _size_bytes(messages)
        self.changed.set()

    def taken(self, stream: Stream, size: int) -> None:
        """Do nothing: all requests have already been read, so there is no flow control."""


def _size_bytes(messages: Sequence[Serialized]) -> int:
    return sum(limits.REPLY_OVERHEAD_BYTES + len(message) for message in messages)


async def call_unary(route: Route, request: Message, call: Call, path: str) -> Message:
    """Call a handler with one request and one reply. `path` is for the log. Raises Status."""
    await _answer(route, request.SerializeToString(), call, path)
    if call.status is not None:
        raise call.status
    return route.reply.FromString(bytes(call.reply or b""))


async def call_stream(
    route: Route,
    requests: Sequence[Message],
    call: Call,
    reply: Callable[[Sequence[Message]], Awaitable[None]],
) -> None:
    """Call a streaming handler, and pass its replies to `reply` as they come. A slow `reply` applies
    backpressure to the handler. Raises Status."""
    serialized = [request.SerializeToString() for request in requests]
    only_request = None if route.method.client_streaming else serialized.pop(0)
    replies, has_ended = _Replies(), trio.Event()
    call.carry(replies, Stream(0, 0))
    call.arrived(serialized, True)

    async def answer() -> None:
        await _answer(route, only_request, call, route.method.path)
        call.over()
        has_ended.set()
        replies.changed.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        while replies.waiting or not has_ended.is_set():
            await replies.changed.wait()
            batch, replies.waiting, replies.changed = replies.waiting, [], trio.Event()
            if batch:
                await reply([route.reply.FromString(bytes(it)) for it in batch])
                replies.unsent_bytes -= _size_bytes(batch)
                call.on_writable()
    if call.status is not None:
        raise call.status


async def _answer(route: Route, request: bytes | None, call: Call, path: str) -> None:
    """Run the handler, and store its result in `call`."""
    if route.handler is None:
        call.status = Status(errors.UNIMPLEMENTED, f"{route.method.path} is not implemented")
        return
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_end_when_cancelled, call)  # the handler is shielded
        call.log_failure = lambda _, error: log_unexpected(path, error)
        async with _accounted(call, request or b""):
            await call.answer(route.handler, request)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def _accounted(call: Call, request: bytes) -> AsyncIterator[None]:
    """Wait for the client's turn, and account for the call, as the gRPC server does."""
    client, clients = call.client, call.client.registry
    if clients is None:
        yield
        return
    call.is_long = is_long(call.method)
    clients.began(call)
    usual, is_large = clients.lanes.of_method.get(call.method.name), len(request) > LARGE_REQUEST_BYTES
    lane = None if usual is None else clients.lanes.choose(client, usual, is_large, call.began_at)
    cost = len(request) if is_large else 1
    try:
        if lane is not None and not lane.try_enter(cost, call.began_at):
            call.status = Status(errors.CANCELLED, "the client has left", errors.NOT_DONE_OUTCOME)
            await lane.enter(client, cost, len(request))
            call.admitted_at = time.monotonic()
        try:
            yield
        finally:
            if lane is not None:
                lane.leave(cost, call.admitted_at, time.monotonic())
            elif usual is not None:
                clients.lanes.bypassed(client, time.monotonic())
    finally:
        clients.ended(call, request, time.monotonic())


async def _end_when_cancelled(call: Call) -> None:
    try:
        await trio.sleep_forever()
    finally:
        call.end(Status(errors.CANCELLED, "the client has left"))


def status_of(error: Exception, path: str) -> Status:
    """Convert an exception to a status, as the transport does. `path` is for the log."""
    return status_for(error, partial(log_unexpected, path))
