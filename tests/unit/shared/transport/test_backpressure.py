"""A slow reader holds back its writer, in both directions, and a burst is served (hazards 86, 89, 93)."""

import socket
from functools import partial
from typing import Any

import pytest
import trio
from google.protobuf.descriptor import MethodDescriptor

from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.service import Service
from raftd.shared.errors import NOT_FOUND, Status
from raftd.shared.http2.connection import STREAM_WINDOW
from raftd.shared.pb import peer_pb2, rpc_pb2
from raftd.shared.tasks.polling import Poller
from raftd.shared.transport.call import Call
from raftd.shared.transport.client.channel import Channel, connect
from raftd.shared.transport.options import STREAM_BYTES, STREAM_MESSAGES
from raftd.shared.transport.sockets import Socket
from raftd.shared.transport.stream import StreamEnded
from tests.support.waiting import BOUND_S, until
from tests.unit.shared.service import BIDIRECTIONAL, KV, PEER, UNARY, batch, hosting, hosting_and_calling

SMALL = batch(b"do")
LARGE = batch(b"x" * 64 * 1024)

# Buffered in transit: a queue on each side, a batch taken from one of them, and HTTP/2's windows.
MESSAGES_IN_FLIGHT = 4 * STREAM_MESSAGES + 2 * STREAM_WINDOW // (5 + SMALL.ByteSize())
BYTES_IN_FLIGHT = 4 * STREAM_BYTES + 2 * STREAM_WINDOW


class Pusher:
    """Sends until it is stopped, and counts."""

    def __init__(self, message: Any) -> None:
        self.message = message
        self.sent = 0
        self.failure: BaseException | None = None

    async def push(self, stream: Any) -> None:
        try:
            while True:
                await stream.send(self.message)
                self.sent += 1
        except (Status, StreamEnded, trio.Cancelled) as failure:
            self.failure = failure
            raise

    async def blocked(self, channel: Channel) -> int:
        """Wait until nothing more is sent, while other calls come and go; how many were."""
        before, quiet_calls = -1, 0
        while quiet_calls < 50:
            await channel.unary(UNARY, rpc_pb2.PutRequest())
            quiet_calls = quiet_calls + 1 if self.sent == before else 0
            before = self.sent
        return self.sent


class Listener:
    """A service whose bidirectional handler runs `talk`."""

    def __init__(self, talk: Any) -> None:
        self.talk = talk
        self.started = trio.Event()
        self.ended = trio.Event()

    async def control(self, call: Call) -> None:
        self.started.set()
        try:
            await self.talk(call)
        finally:
            self.ended.set()

    async def put(self, request: rpc_pb2.PutRequest, call: Call) -> rpc_pb2.PutResponse:
        return rpc_pb2.PutResponse()

    async def run(self, client: Any) -> None:
        with trio.fail_after(BOUND_S):
            async with trio.open_nursery() as nursery:
                services = [Service(PEER, {"Control": self.control}), Service(KV, {"Put": self.put})]
                [port] = await nursery.start(serve, ["127.0.0.1:0"], services)
                async with connect(f"127.0.0.1:{port}", isolated=True) as channel:
                    await client(channel)
                nursery.cancel_scope.cancel()


@pytest.mark.sample("bytes")
@pytest.mark.parametrize("message", [SMALL, LARGE], ids=["messages", "bytes"])
async def test_a_client_that_does_not_read_holds_back_the_handler(message: peer_pb2.Batch) -> None:
    pusher = Pusher(message)

    async def client(channel: Channel) -> None:
        async with channel.stream(BIDIRECTIONAL) as stream:
            sent = await pusher.blocked(channel)
            assert 0 < sent <= MESSAGES_IN_FLIGHT
            assert sent * message.ByteSize() <= BYTES_IN_FLIGHT + message.ByteSize()
            # Once it reads, the writer resumes, and nothing was lost or duplicated.
            got = 0
            while got <= sent:
                got += len(await stream.receive_all())
        await listener.ended.wait()
        assert isinstance(pusher.failure, StreamEnded | trio.Cancelled)

    listener = Listener(pusher.push)
    await listener.run(client)


@pytest.mark.sample("bytes")
@pytest.mark.parametrize("message", [SMALL, LARGE], ids=["messages", "bytes"])
async def test_a_handler_that_does_not_read_holds_back_the_client(message: peer_pb2.Batch) -> None:
    pusher = Pusher(message)
    may_read = trio.Event()
    got = 0

    async def count(call: Call) -> None:
        nonlocal got
        await may_read.wait()
        while True:
            got += len(await call.receive_all())

    async def client(channel: Channel) -> None:
        async with channel.stream(BIDIRECTIONAL) as stream, trio.open_nursery() as nursery:
            nursery.start_soon(pusher.push, stream)
            sent = await pusher.blocked(channel)
            assert 0 < sent <= MESSAGES_IN_FLIGHT
            assert sent * message.ByteSize() <= BYTES_IN_FLIGHT + message.ByteSize()
            may_read.set()
            while got <= sent:
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()

    await Listener(count).run(client)


async def test_offer_reports_a_full_stream_and_never_waits() -> None:
    async def silent(call: Call) -> None:
        await trio.sleep_forever()

    async def client(channel: Channel) -> None:
        async with channel.stream(BIDIRECTIONAL) as stream:
            offered = 0
            while stream.offer(SMALL):
                offered += 1
                assert offered <= MESSAGES_IN_FLIGHT
            assert offered >= STREAM_MESSAGES

    await Listener(silent).run(client)


async def test_a_client_that_leaves_frees_a_handler_that_waits_for_capacity() -> None:
    """The write that waits for flow control fails in grpc with an error of its own."""
    pusher = Pusher(LARGE)

    async def client(channel: Channel) -> None:
        async with channel.stream(BIDIRECTIONAL):
            await pusher.blocked(channel)
        await listener.ended.wait()

    listener = Listener(pusher.push)
    await listener.run(client)


async def test_a_handler_that_ends_frees_a_client_that_waits_for_capacity() -> None:
    pusher = Pusher(LARGE)
    may_end = trio.Event()

    async def end(call: Call) -> None:
        await may_end.wait()
        raise Status(9, "enough")

    async def client(channel: Channel) -> None:
        async with channel.stream(BIDIRECTIONAL) as stream, trio.open_nursery() as nursery:

            async def push() -> None:
                with pytest.raises(Status, match="enough"):
                    await pusher.push(stream)

            nursery.start_soon(push)
            await pusher.blocked(channel)
            may_end.set()

    await Listener(end).run(client)


@pytest.mark.parametrize("attempts", [20, pytest.param(300, marks=pytest.mark.slow)])
async def test_a_refusal_keeps_its_status_while_the_client_writes(attempts: int) -> None:
    """The failure of the client's own writing does not hide the refusal."""

    async def refuse(call: Call) -> None:
        raise Status(9, "no")

    async def client(channel: Channel) -> None:
        for _ in range(attempts):
            async with channel.stream(BIDIRECTIONAL) as stream:
                with pytest.raises(Status, match="FAILED_PRECONDITION: no"):
                    await Pusher(SMALL).push(stream)

    await Listener(refuse).run(client)


async def test_several_tasks_may_send_on_one_stream() -> None:
    senders, each = 8, 500
    async with hosting_and_calling() as (_, channel), channel.stream(BIDIRECTIONAL) as stream:

        async def send(first: int) -> None:
            for term in range(first, first + each):
                await stream.send(batch(b"%d" % term))

        async with trio.open_nursery() as nursery:
            for sender in range(senders):
                nursery.start_soon(send, 1000 * sender)
            got: list[int] = []
            while len(got) < senders * each:
                got += [int(it.messages) for it in await stream.receive_all()]
    for sender in range(senders):
        mine = [term for term in got if term // 1000 == sender]
        assert mine == list(range(1000 * sender, 1000 * sender + each))


async def test_a_burst_of_calls_is_served_and_none_refused() -> None:
    """Left alone, grpc refuses at random beyond about 1,000 new calls."""
    calls = 1500
    async with hosting() as host, connect(host.address, isolated=True) as channel:
        replies: list[bytes] = []

        async def run(number: int) -> None:
            value = str(number).encode()
            reply = await channel.unary(UNARY, rpc_pb2.PutRequest(key=b"wait", value=value))
            replies.append(reply.prev_kv.value)

        async with trio.open_nursery() as nursery:
            for number in range(calls):
                nursery.start_soon(run, number)
            while len(host.calls) < calls:
                await trio.lowlevel.checkpoint()
            host.release.set()
        assert sorted(map(int, replies)) == list(range(calls))


@pytest.mark.parametrize("method", [UNARY, BIDIRECTIONAL], ids=["unary", "bidirectional"])
@pytest.mark.slow
async def test_calls_cancelled_at_random_moments_leave_nothing_behind(method: MethodDescriptor) -> None:
    """Cancelled after 0, 1, 2, … passes of the scheduler: before, while and after each crosses the
    threads."""
    async with hosting_and_calling() as (host, channel):

        async def run() -> None:
            if method is UNARY:
                await channel.unary(method, rpc_pb2.PutRequest(key=b"do"))
                return
            async with channel.stream(method) as stream:
                for _ in range(3):
                    await stream.send(SMALL)
                    await stream.receive_all()

        for passes in range(200):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run)
                nursery.start_soon(run)
                for _ in range(passes):
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
        await run()
        assert host.failures == []


async def test_a_burst_on_one_connection_does_not_starve_others() -> None:
    """A leader with 8,000 pending puts must still receive its followers' messages."""
    here, there = socket.socketpair()
    there.setblocking(False)
    for end, option in ((here, socket.SO_SNDBUF), (there, socket.SO_RCVBUF)):
        end.setsockopt(socket.SOL_SOCKET, option, 1024 * 1024)
    here.setblocking(False)
    size = here.send(bytes(1024 * 1024))
    taken: list[int] = []
    reader = Socket(there, lambda: None)
    reader.read_by(lambda data: taken.append(len(data)))
    most_at_once = 0
    with here, trio.fail_after(BOUND_S):
        while (before := sum(taken)) < size:
            await trio.lowlevel.checkpoint()
            most_at_once = max(most_at_once, sum(taken) - before)
    reader.close()
    assert most_at_once <= 2 * 64 * 1024  # Trio runs its tasks in any order


@pytest.mark.parametrize("ends_by", ["finish", "fail"])
async def test_a_stream_without_a_task_may_end_when_its_connection_drains(ends_by):
    """Large replies keep the connection busy, so the streams beside it wait until it is writable."""
    waiting, puts, was_refused = [], [], []

    def start_stream(_, call):
        waiting.append(call)

    def send_last(call):
        if call.is_finished:
            return
        if not call.offer(SMALL):
            was_refused.append(call)
        elif ends_by == "finish":
            call.finish(None)
        else:
            call.fail(Status(NOT_FOUND, "gone"))

    def put(_, call):
        puts.append(call)

    def reply_to_all():
        for call in puts:
            call.finish(rpc_pb2.PutResponse(prev_kv={"value": bytes(STREAM_WINDOW // 2)}))
        for stream in waiting:
            stream.on_ready = partial(send_last, stream)
            Poller.get().call_soon(stream.on_ready)  # once the replies are being written

    async def read(channel):
        async with channel.stream(BIDIRECTIONAL) as stream:
            assert await stream.receive_all() == [SMALL]
            with pytest.raises(StreamEnded if ends_by == "finish" else Status):
                await stream.receive_all()

    services = [Service(PEER, {}, starts={"Control": start_stream}), Service(KV, {}, starts={"Put": put})]
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            [port] = await nursery.start(serve, ["127.0.0.1:0"], services)
            async with connect(f"127.0.0.1:{port}", isolated=True) as channel, trio.open_nursery() as readers:
                for _ in range(3):
                    readers.start_soon(read, channel)
                for _ in range(12):
                    readers.start_soon(channel.unary, UNARY, rpc_pb2.PutRequest())
                await until(lambda: (len(waiting), len(puts)) == (3, 12))
                reply_to_all()
            nursery.cancel_scope.cancel()
    assert was_refused
