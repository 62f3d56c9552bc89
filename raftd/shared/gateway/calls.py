"""Presents an HTTP request to a handler in the same form as a gRPC call."""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import trio
from google.protobuf.message import Message

from raftd.shared import errors
from raftd.shared.errors import Status, status_for
from raftd.shared.gateway import limits
from raftd.shared.gateway.routes import Route
from raftd.shared.http2.parts import Serialized
from raftd.shared.transport.call import Call
from raftd.shared.transport.server import log_unexpected
from raftd.shared.transport.service import Method
from raftd.shared.transport.stream import InMemoryStream, StreamClosed, StreamEnded, in_memory_pair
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


class _MessagesInMemory:
    """The `Messages` of a call, which pass to the task that writes the response."""

    received_bytes = 0

    def __init__(self, stream: InMemoryStream) -> None:
        self._stream = stream
        self.takes_now = stream.takes_now
        self.idle = stream.idle
        self.close_sending = stream.close_sending
        self.close = stream.close

    async def receive_all(self) -> list[bytes]:
        with _until_closed():
            return await self._stream.receive_all()

    async def pass_all(self, take: Callable[[list[bytes]], Sequence[Any] | None]) -> Sequence[Any]:
        with _until_closed():
            return await self._stream.pass_all(take)

    def drop_arrived(self) -> None:
        raise AssertionError("a call by HTTP has a task from its beginning")

    async def send(self, message: Serialized) -> None:
        await self.send_all([message])

    async def send_all(self, messages: Sequence[Serialized]) -> None:
        with _until_closed():
            await self._stream.send_all(messages)

    def offer(self, message: Serialized) -> bool:
        with _until_closed():
            return self._stream.offer(message)


@contextmanager
def _until_closed() -> Iterator[None]:
    try:
        yield
    except StreamEnded:
        raise StreamClosed from None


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
    ours, theirs = in_memory_pair(message_limit=limits.STREAM_MESSAGES)
    call.messages = _MessagesInMemory(theirs)

    async def answer() -> None:
        await _answer(route, only_request, call, route.method.path)
        theirs.close(call.status)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        nursery.start_soon(_ask, ours, serialized)
        with suppress(StreamEnded):
            while True:
                await reply([route.reply.FromString(bytes(it)) for it in await ours.receive_all()])
        nursery.cancel_scope.cancel()


async def _answer(route: Route, request: bytes | None, call: Call, path: str) -> None:
    """Run the handler, and leave its result in the call."""
    if route.handler is None:
        call.status = Status(errors.UNIMPLEMENTED, f"{route.method.path} is not implemented")
        return
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_end_when_cancelled, call)  # the handler is shielded
        await call.answer(route.handler, request, lambda _, error: log_unexpected(path, error))
        nursery.cancel_scope.cancel()


async def _end_when_cancelled(call: Call) -> None:
    try:
        await trio.sleep_forever()
    finally:
        call.end(Status(errors.CANCELLED, "the client has left"))


async def _ask(stream: InMemoryStream, requests: Sequence[Any]) -> None:
    with suppress(StreamEnded, Status):  # then whoever receives meets the same end
        for request in requests:
            await stream.send(request)
        stream.close_sending()


def status_of(error: Exception, path: str) -> Status:
    """Return the status for an exception, as the transport does. The path of the method or the page is for
    the log."""
    return status_for(error, partial(log_unexpected, path))
