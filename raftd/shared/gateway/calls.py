"""Presents an HTTP request to a handler in the same form as a gRPC call."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

import trio
from google.protobuf.message import Message

from raftd.shared import errors
from raftd.shared.errors import Status, status_for
from raftd.shared.gateway import limits
from raftd.shared.gateway.routes import Route
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.flow_control import Stream
from raftd.shared.transport.call import Call
from raftd.shared.transport.server.grpc_server import log_unexpected
from raftd.shared.transport.service import Method
from raftd.shared.transport.tls.identity import Identity


def http_call(method: Method, peer: str, metadata: Mapping[str, str], identity: Identity | None) -> Call:
    """Return a call without a deadline. `metadata` are the headers Grpc-Metadata-…, without that prefix."""
    call = Call(method, tuple(metadata.items()), None, peer)
    call.identity = identity
    return call


def own_call(peer: str, deadline: float) -> Call:
    """Return a call by which a page of this server asks a handler itself."""
    call = http_call(Method.unknown(peer), peer, {}, None)
    call.deadline = deadline
    return call


class _Replies:
    """Carries a stream's replies to the task that writes the response."""

    def __init__(self) -> None:
        self.waiting: list[Serialized] = []
        self.unsent_bytes = 0
        self.changed = trio.Event()

    def send_messages(self, stream: Stream, messages: Sequence[Serialized]) -> None:
        self.waiting += messages
        self.unsent_bytes += _size_bytes(messages)
        self.changed.set()

    def taken(self, stream: Stream, size: int) -> None:
        """All requests are there already."""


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
    """Call a handler and give `reply` its replies as they come; a slow `reply` holds the handler back. Raises
    Status."""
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
            together, replies.waiting, replies.changed = replies.waiting, [], trio.Event()
            if together:
                await reply([route.reply.FromString(bytes(it)) for it in together])
                replies.unsent_bytes -= _size_bytes(together)
                call.has_room()
    if call.status is not None:
        raise call.status


async def _answer(route: Route, request: bytes | None, call: Call, path: str) -> None:
    """Run the handler, and leave its result in the call."""
    if route.handler is None:
        call.status = Status(errors.UNIMPLEMENTED, f"{route.method.path} is not implemented")
        return
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_end_when_cancelled, call)  # the handler is shielded
        call.log_failure = lambda _, error: log_unexpected(path, error)
        await call.answer(route.handler, request)
        nursery.cancel_scope.cancel()


async def _end_when_cancelled(call: Call) -> None:
    try:
        await trio.sleep_forever()
    finally:
        call.end(Status(errors.CANCELLED, "the client has left"))


def status_of(error: Exception, path: str) -> Status:
    """Return the status for an exception, as the transport does. The path of the method or the page is for
    the log."""
    return status_for(error, partial(log_unexpected, path))
