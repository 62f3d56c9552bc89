"""Replies of many megabytes: chunked from end to end, and dropped if the client does not read them."""

import gc
import weakref

import trio

from raftd.shared.http2.chunks import Chunks
from raftd.shared.http2.client import ClientConnection
from raftd.shared.http2.connection import FRAME_BYTES
from raftd.shared.http2.events import Reset
from raftd.shared.http2.frames import DATA, FRAME_BYTES_MIN, WINDOW_UPDATE, ErrorCode
from raftd.shared.http2.grpc import request_block
from raftd.shared.http2.server import ServerConnection
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport import options, write_coalescing
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.server.grpc_server import serve
from raftd.shared.transport.server.send_buffers import SendBuffers
from raftd.shared.transport.service import Service, path_of
from tests.http2.wire import split
from tests.shared.service import BOUND_S, KV

RANGE = KV.methods_by_name["Range"]
PIECES = [bytes([number]) * 300_000 for number in range(30)]


async def reply_in_parts(request, call):
    return Chunks(PIECES)


SERVICE = Service(KV, {"Range": reply_in_parts}, raw={"Range"})


async def test_a_large_reply_arrives_in_parts_or_whole():
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            unsent = SendBuffers()
            [port] = await nursery.start(lambda **it: serve(["127.0.0.1:0"], [SERVICE], unsent=unsent, **it))
            async with connect(f"127.0.0.1:{port}", isolated=True) as channel:
                parts = await channel.unary(RANGE, b"", raw=True, as_chunks=True)
                assert isinstance(parts, Chunks)
                assert bytes(parts) == b"".join(PIECES) == await channel.unary(RANGE, b"", raw=True)
                assert unsent.size_bytes() == 0
            nursery.cancel_scope.cancel()


async def test_a_client_that_does_not_read_a_large_reply_loses_it(monkeypatch):
    """The connection and its other calls continue, and the memory is free."""
    monkeypatch.setattr(options, "CLIENT_PING_S", 0.01)
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            unsent = SendBuffers()
            [port] = await nursery.start(lambda **it: serve(["127.0.0.1:0"], [SERVICE], unsent=unsent, **it))
            async with await trio.open_tcp_stream("127.0.0.1", port) as raw:
                http2 = ClientConnection(1 << 30)
                stream = http2.open(request_block(path_of(RANGE), "localhost", "http", ()))
                http2.send(stream, rpc_pb2.RangeRequest().SerializeToString())
                http2.end(stream)
                await raw.send_all(http2.data_to_send())
                resets = []
                while not resets:
                    events = http2.receive(await raw.receive_some())
                    resets = [event for event in events if isinstance(event, Reset)]
                    # It answers pings, but opens no window.
                    frames = [frame for frame in split(http2.data_to_send()) if frame.kind != WINDOW_UPDATE]
                    for kind, flags, number, payload in frames:
                        head = len(payload).to_bytes(3, "big") + bytes((kind, flags))
                        await raw.send_all(head + number.to_bytes(4, "big") + payload)
                assert resets[0].code == ErrorCode.ENHANCE_YOUR_CALM
                assert unsent.size_bytes() == 0
            nursery.cancel_scope.cancel()


async def test_a_reply_is_not_kept_after_it_has_been_sent():
    """Not even until the next garbage collection: its memory does not make that come sooner."""
    made = []

    async def reply(request, call):
        parts = Chunks(PIECES)
        made.append(weakref.ref(parts))
        return parts

    gc.disable()
    try:
        with trio.fail_after(BOUND_S):
            async with trio.open_nursery() as nursery:
                services = [Service(KV, {"Range": reply}, raw={"Range"})]
                [port] = await nursery.start(lambda **it: serve(["127.0.0.1:0"], services, **it))
                async with connect(f"127.0.0.1:{port}", isolated=True) as channel:
                    for _ in range(3):
                        received = await channel.unary(RANGE, b"", raw=True, as_chunks=True)
                        arrived = weakref.ref(received)
                        del received
                        assert arrived() is None
                    assert [it() for it in made] == [None] * 3
                nursery.cancel_scope.cancel()
    finally:
        gc.enable()


class Kernel:
    """A socket as `Output` sees it, which takes everything at once."""

    unsent_bytes = 0

    def __init__(self):
        self.sent = []
        self.is_asked = self.has_ended = False

    def send(self, data):
        self.sent.append(data)

    def request_writable(self):
        self.is_asked = True

    def end_sending(self):
        self.has_ended = True


def sent_to_a_large_window(monkeypatch, pieces, together_bytes):
    """Return what the kernel gets of a reply at a time, and its data."""
    monkeypatch.setattr(write_coalescing, "MAX_WRITE_BYTES", together_bytes)
    client, http2, kernel = ClientConnection(1 << 30), ServerConnection(1000, 10), Kernel()
    client.end(client.open(request_block(path_of(RANGE), "localhost", "http", ())))
    [requested, *_] = http2.receive(client.data_to_send())
    requested.stream.window = http2.outgoing.window = 1 << 30
    sending = write_coalescing.Output(http2, kernel)
    http2.reply(requested.stream, Chunks(pieces))
    sending.end()
    while kernel.is_asked:
        assert not kernel.has_ended
        kernel.is_asked = False
        sending.resume()
    assert kernel.has_ended
    assert not http2.outgoing.frames
    data = [frame.payload for frame in split(b"".join(kernel.sent)) if frame.kind == DATA]
    return kernel.sent, b"".join(data)[5:]


async def test_others_have_their_turn_while_a_large_reply_is_sent(monkeypatch):
    """However large the client's window is."""
    sent, data = sent_to_a_large_window(monkeypatch, PIECES, 100_000)
    assert max(map(len, sent)) < 100_000 + FRAME_BYTES + 9
    assert data == b"".join(PIECES)


async def test_a_reply_of_any_size_is_sent_to_its_end(monkeypatch):
    for size in range(1, 4_000, 3):
        _, data = sent_to_a_large_window(monkeypatch, [bytes(size)], 1_000)
        assert len(data) == size
    for size in range(2 * FRAME_BYTES_MIN - 100, 2 * FRAME_BYTES_MIN + 100):
        _, data = sent_to_a_large_window(monkeypatch, [bytes(size)], 2 * FRAME_BYTES_MIN)
        assert len(data) == size
