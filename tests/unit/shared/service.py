"""A service with a method of every stream kind, for the tests of the transport. The messages are
our own, their use is arbitrary.

Each handler does what its first message says: the key of a request, or the text of a chunk or batch.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.service import Service
from raftd.shared.errors import NOT_FOUND, Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import kv_pb2, peer_pb2, rpc_pb2
from raftd.shared.pb.message_classes import POOL
from raftd.shared.transport.call import Call
from raftd.shared.transport.client.channel import Channel, connect
from raftd.shared.transport.client.connection import DialedStream
from raftd.shared.transport.stream import StreamEnded
from tests.support.waiting import BOUND_S


def _batch_window() -> ServiceDescriptor:
    """A service whose method takes a stream and gives one answer; the programs have none."""
    file = FileDescriptorProto(name="tests/gather.proto", package="tests", dependency=["proto/peer.proto"])
    method = file.service.add(name="Gather").method.add(name="Gather", client_streaming=True)
    method.input_type, method.output_type = ".raftd.peer.Batch", ".raftd.peer.SnapshotRequest"
    POOL.Add(file)
    return POOL.FindServiceByName("tests.Gather")


KV = rpc_pb2.DESCRIPTOR.services_by_name["KV"]
PEER = peer_pb2.DESCRIPTOR.services_by_name["Peer"]
UNARY = KV.methods_by_name["Put"]
SERVER_STREAM = KV.methods_by_name["RangeStream"]
GATHER = _batch_window()
CLIENT_STREAM = GATHER.methods_by_name["Gather"]
BIDIRECTIONAL = PEER.methods_by_name["Control"]
KINDS = {
    "unary": UNARY,
    "server stream": SERVER_STREAM,
    "client stream": CLIENT_STREAM,
    "bidirectional": BIDIRECTIONAL,
}


REFUSAL = (NOT_FOUND, "etcdserver: requested lease not found")


class Bug(Exception):
    """An exception that a handler should not raise."""


class Host:
    """The handlers, and what has happened in them so far."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.started = trio.Event()
        self.cancelled = trio.Event()
        self.failures: list[tuple[str, BaseException]] = []
        self.release = trio.Event()
        self.port = 0
        self.scope = trio.CancelScope()
        self.stopped = trio.Event()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def services(self) -> list[Service]:
        return [
            Service(KV, {"Put": self.put, "RangeStream": self.range_stream}),
            Service(GATHER, {"Gather": self.gather}),
            Service(PEER, {"Control": self.control}),
        ]

    async def act(self, wish: bytes, call: Call) -> None:
        self.calls.append(call)
        self.started.set()
        match wish:
            case b"refuse":
                raise Status(*REFUSAL, Outcome.NOT_DONE)
            case b"refuse in a nursery":
                async with trio.open_nursery():
                    raise Status(*REFUSAL, Outcome.NOT_DONE)
            case b"bug":
                raise Bug("on purpose")
            case b"hang":
                try:
                    await trio.sleep_forever()
                finally:
                    self.cancelled.set()
            case b"wait":
                await self.release.wait()

    async def put(self, request: rpc_pb2.PutRequest, call: Call) -> rpc_pb2.PutResponse:
        await self.act(request.key, call)
        return rpc_pb2.PutResponse(prev_kv=kv_pb2.KeyValue(value=request.value))

    async def range_stream(self, request: rpc_pb2.RangeRequest, call: Call) -> None:
        await self.act(request.key, call)
        for count in range(request.limit):
            await call.send(counted(count))

    async def gather(self, call: Call) -> peer_pb2.SnapshotRequest:
        received = 0
        try:
            while True:
                for batch in await call.receive_all():
                    await self.act(batch.messages, call)
                    received += 1
        except StreamEnded:
            return peer_pb2.SnapshotRequest(offset=received)

    async def control(self, call: Call) -> None:
        while True:
            for batch in await call.receive_all():
                await self.act(batch.messages, call)
                await call.send(batch)


def batch(wish: bytes = b"") -> peer_pb2.Batch:
    return peer_pb2.Batch(messages=wish)


def counted(count: int) -> rpc_pb2.RangeStreamResponse:
    return rpc_pb2.RangeStreamResponse(range_response=rpc_pb2.RangeResponse(count=count))


@asynccontextmanager
async def hosting(grace_s: float = 1.0) -> AsyncIterator[Host]:
    """A server on a free port; `host.scope.cancel()` stops it early."""
    host = Host()
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:

            async def run(task_status: Any) -> None:
                with host.scope:
                    await serve(
                        ["127.0.0.1:0"],
                        host.services(),
                        grace_s=grace_s,
                        log_failure=lambda path, error: host.failures.append((path, error)),
                        task_status=task_status,
                    )
                host.stopped.set()

            [host.port] = await nursery.start(run)
            yield host
            host.scope.cancel()
            await host.stopped.wait()


@asynccontextmanager
async def hosting_and_calling() -> AsyncIterator[tuple[Host, Channel]]:
    async with hosting() as host, connect(host.address, isolated=True) as channel:
        yield host, channel


async def received(stream: DialedStream) -> list[Any]:
    """All messages until the clean end of the stream. Raises `Status`."""
    messages = []
    try:
        while True:
            messages += await stream.receive_all()
    except StreamEnded:
        return messages


async def call(
    channel: Channel, method: MethodDescriptor, wish: bytes, *, timeout: float | None = None
) -> list[Any]:
    """One call of any kind that asks for `wish`; what came back."""
    if method is UNARY:
        return [await channel.unary(method, rpc_pb2.PutRequest(key=wish), timeout=timeout)]
    if method is SERVER_STREAM:
        request = rpc_pb2.RangeRequest(key=wish, limit=3)
        async with channel.stream(method, request, timeout=timeout) as stream:
            return await received(stream)
    async with channel.stream(method, timeout=timeout) as stream:
        await stream.send(batch(wish))
        stream.close_sending()
        return await received(stream)


async def receive_into(got: list[Any], stream: DialedStream) -> None:
    while True:
        got += await stream.receive_all()
