"""Slow is not dead: a peer is cut off if it makes no progress, and never because it is slow.

The sockets are real, and the clock jumps while a link passes a few bytes.
"""

import math
import socket
from contextlib import asynccontextmanager, suppress
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from raftd.serving.admission.unsent import UnsentBytes
from raftd.serving.gateway.application import Gateway
from raftd.serving.gateway.routes import routes
from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.budgets import STALL_S
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport import options
from raftd.shared.transport.client import connection as client_connection
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.sockets import Socket
from tests.support import http
from tests.support.waiting import let_pass
from tests.unit.shared.service import KV, received

VALUE = bytes(6 << 20)
"""More than the kernel buffers."""
STEP_BYTES = 128 << 10
PATIENT = options.CLIENT_OPTIONS._replace(liveness=options.Liveness(1e6, 1e6, without_calls=False))


async def put(request, call):
    return rpc.PutResponse(header=rpc.ResponseHeader(revision=len(request.value)))


async def get(request, call):
    return rpc.RangeResponse(kvs=[{"value": VALUE}])


async def pages(request, call):
    for _ in range(len(VALUE) // STEP_BYTES):
        await call.send(rpc.RangeStreamResponse(range_response={"kvs": [{"value": bytes(STEP_BYTES)}]}))


class Link:
    """Forwards one connection, `STEP_BYTES` in each direction per `step`. With `buffers`, it takes whatever
    the client sends at once, as a middlebox may."""

    def __init__(self, clock, *, buffers=False):
        self._clock, self._buffers = clock, buffers
        self._credit_bytes = [math.inf, math.inf]
        self._stepped = trio.lowlevel.ParkingLot()

    async def run(self, port, task_status):
        with _narrow() as listening, _narrow() as far:
            await listening.bind(("127.0.0.1", 0))
            listening.listen()
            task_status.started(f"127.0.0.1:{listening.getsockname()[1]}")
            near, _ = await listening.accept()
            await far.connect(("127.0.0.1", port))
            with near:
                async with trio.open_nursery() as nursery:
                    for direction, ends in enumerate(((near, far), (far, near))):
                        queue = trio.open_memory_channel(math.inf if self._buffers and not direction else 0)
                        nursery.start_soon(self._read, ends[0], queue[0])
                        nursery.start_soon(self._write, direction, queue[1], trio.SocketStream(ends[1]))

    async def _read(self, source, queue):
        with queue, suppress(OSError, trio.BrokenResourceError):
            while data := await source.recv(16384):
                await queue.send(data)

    async def _write(self, direction, queue, sink):
        with queue, suppress(trio.BrokenResourceError):
            async for data in queue:
                while self._credit_bytes[direction] <= 0:
                    await self._stepped.park()
                self._credit_bytes[direction] -= len(data)
                await sink.send_all(data)
            await sink.send_eof()

    @property
    def may_download(self):
        return self._credit_bytes[1] > 0

    async def step(self, seconds, size_bytes=STEP_BYTES):
        self._credit_bytes = [size_bytes, size_bytes]
        self._stepped.unpark_all()
        await wait_all_tasks_blocked(0.002)
        await let_pass(self._clock, seconds)


def _narrow():
    made = trio.socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32768)
    return made


@asynccontextmanager
async def behind(link):
    """Yield the address of a server behind `link`, and its account."""
    unsent, services = UnsentBytes(), [Service(KV, {"Put": put, "Range": get, "RangeStream": pages})]
    gateway = Gateway(routes(services), None)
    serving = partial(serve, application=gateway, admission=unsent, grace_s=0, receive_bytes=2 * len(VALUE))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(unsent.run)
        [port] = await nursery.start(serving, ["127.0.0.1:0"], services)
        yield await nursery.start(link.run, port), unsent
        nursery.cancel_scope.cancel()


async def download(address, way, sizes):
    """Append the size of the value that has arrived, or else the error."""
    try:
        if way == "json":
            answer = await http.get(address, "/v3/kv/range", method="POST", body=b'{"key":"aw=="}')
            sizes.append(len(answer.text) * 3 // 4 >> 20 << 20)
            return
        async with connect(address, isolated=True, options=PATIENT) as channel:
            if way == "unary":
                reply = await channel.unary(KV.methods_by_name["Range"], rpc.RangeRequest())
                sizes.append(len(reply.kvs[0].value))
            else:
                async with channel.stream(KV.methods_by_name["RangeStream"], rpc.RangeRequest()) as stream:
                    sizes.append(sum(len(it.range_response.kvs[0].value) for it in await received(stream)))
    except (Status, http.h11.RemoteProtocolError, trio.BrokenResourceError) as error:
        sizes.append(error)


each_way = pytest.mark.parametrize("way", ["unary", "stream", "json"])


@each_way
@pytest.mark.slow
async def test_a_slow_reader_gets_everything(mock_clock, nursery, way):
    link, sizes = Link(mock_clock), []
    async with behind(link) as (address, unsent):
        await link.step(0)
        nursery.start_soon(download, address, way, sizes)
        while not unsent.total_bytes:
            await link.step(0)
        while not sizes:
            await link.step(0)
            while link.may_download and not sizes:  # the kernel's timers run on the real clock
                await wait_all_tasks_blocked(0.002)
            await link.step(STALL_S / 4, 0)
        assert (sizes, unsent.total_bytes) == ([len(VALUE)], 0)
        assert trio.current_time() > 5 * STALL_S


@each_way
async def test_a_reader_that_stops_is_cut_off_and_holds_nothing(mock_clock, nursery, monkeypatch, way):
    link, sizes, progress = Link(mock_clock), [], [0.0]
    progress_at = Socket.progress_at

    def recorded(socket):
        progress.append(progress_at(socket))
        return progress[-1]

    # The kernel acknowledges the last bytes by the real clock, at any simulated time.
    monkeypatch.setattr(Socket, "progress_at", recorded)
    async with behind(link) as (address, unsent):
        await link.step(0)
        nursery.start_soon(download, address, way, sizes)
        while not unsent.total_bytes:
            await link.step(0)
        await link.step(0, 0)
        while unsent.total_bytes:
            await link.step(STALL_S / 12, 0)
            assert len(set(progress)) < len(VALUE) // STEP_BYTES, "it sees progress where there is none"
        assert STALL_S <= trio.current_time() - max(progress) <= 1.5 * STALL_S
        while not sizes:
            await link.step(0, math.inf)
        assert isinstance(sizes[0], Exception)


async def test_a_stream_that_is_not_read_ends_alone(mock_clock):
    link = Link(mock_clock)
    async with behind(link) as (address, unsent), connect(address, isolated=True, options=PATIENT) as channel:
        async with channel.stream(KV.methods_by_name["RangeStream"], rpc.RangeRequest()) as stream:
            while not unsent.total_bytes:
                await link.step(0, math.inf)
            while unsent.total_bytes:
                await link.step(STALL_S / 12, math.inf)
            assert STALL_S <= trio.current_time() <= 1.5 * STALL_S
            with pytest.raises(Status, match="read nothing") as ended:
                await received(stream)
            assert ended.value.code == errors.UNAVAILABLE, "after which clients resume their watches"
        assert (
            await channel.unary(KV.methods_by_name["Put"], rpc.PutRequest(value=b"v"))
        ).header.revision == 1


@pytest.mark.parametrize("evidence", ["acknowledgements", "signs of life"])
@pytest.mark.parametrize("limits", [options.CLIENT_OPTIONS, options.LINK_OPTIONS, options.PEER_OPTIONS])
async def test_a_ping_may_wait_behind_an_upload(mock_clock, nursery, monkeypatch, evidence, limits):
    monkeypatch.setattr(client_connection, "time", SimpleNamespace(monotonic=trio.current_time))
    if evidence == "acknowledgements":  # etcd shows no others
        monkeypatch.setattr("raftd.serving.transport.connection.CHECK_S", math.inf)
    link, sizes = Link(mock_clock, buffers=evidence == "signs of life"), []

    async def upload(channel):
        reply = await channel.unary(KV.methods_by_name["Put"], rpc.PutRequest(value=bytes(1 << 20)))
        sizes.append(reply.header.revision)

    async with behind(link) as (address, _), connect(address, isolated=True, options=limits) as channel:
        await channel.ping()
        await link.step(0, 0)
        nursery.start_soon(upload, channel)
        while not sizes:
            await link.step(0.3, 32768 if trio.current_time() < 8 else math.inf)
        assert sizes == [1 << 20]
        assert trio.current_time() > 8


async def upload_in_json(address, way, sizes):
    body = b'{"key":"aw==","value":"%b"}' % (b"A" * 400_000)
    answer = await http.get(address, "/v3/kv/put", method="POST", body=body)
    sizes.append(answer.status == 200 or answer.text)


@pytest.mark.parametrize("way", ["unary", "stream", "json", "upload"])
@pytest.mark.parametrize("passed_bytes", [0, 1, 20_000], ids=["nothing", "the beginning", "a part"])
@pytest.mark.interpreted
async def test_a_pause_of_the_process_is_no_stall_of_its_peer(mock_clock, nursery, way, passed_bytes):
    """The link holds back all but the first bytes during the pause, so both sides wait for each other."""
    link, sizes = Link(mock_clock), []
    async with behind(link) as (address, _):
        await link.step(0, 0)
        nursery.start_soon(upload_in_json if way == "upload" else download, address, way, sizes)
        await link.step(0, passed_bytes)
        await link.step(0.3, 0)
        mock_clock.jump(10 * STALL_S)
        await link.step(0.1, 0)
        while not sizes:
            await link.step(0, math.inf)
        assert sizes == [True if way == "upload" else len(VALUE)]


@pytest.mark.parametrize("pinger", ["client", "server"])
async def test_a_pause_between_a_ping_and_its_answer_ends_no_connection(mock_clock, monkeypatch, pinger):
    monkeypatch.setattr(client_connection, "time", SimpleNamespace(monotonic=trio.current_time))
    link, limits = Link(mock_clock), options.PEER_OPTIONS if pinger == "client" else PATIENT
    async with behind(link) as (address, _), connect(address, isolated=True, options=limits) as channel:
        await channel.ping()
        connection = channel._server._connection
        await link.step(1.1 if pinger == "client" else STALL_S / 2, 0)
        mock_clock.jump(10 * STALL_S)
        await link.step(1, 0)
        await link.step(0, math.inf)
        assert connection.takes_calls
        await connection.ping().wait()
        assert connection.takes_calls
