"""Replies of many megabytes: chunked from end to end."""

import gc
import weakref

import trio

from raftd.serving.admission.unsent import UnsentBytes
from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.service import Service
from raftd.shared.http2.chunks import Chunks
from raftd.shared.http2.client import ClientConnection
from raftd.shared.http2.connection import FRAME_BYTES
from raftd.shared.http2.frames import DATA, FRAME_BYTES_MIN
from raftd.shared.http2.grpc import request_block
from raftd.shared.http2.server import ServerConnection
from raftd.shared.transport import write_coalescing
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.method import path_of
from tests.support.waiting import BOUND_S
from tests.unit.http2.wire import split
from tests.unit.shared.service import KV

RANGE = KV.methods_by_name["Range"]
PIECES = [bytes([number]) * 300_000 for number in range(30)]


async def reply_in_parts(request, call):
    return Chunks(PIECES)


SERVICE = Service(KV, {"Range": reply_in_parts}, raw={"Range"})


async def test_a_large_reply_arrives_in_parts_or_whole():
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            unsent = UnsentBytes()
            [port] = await nursery.start(
                lambda **it: serve(["127.0.0.1:0"], [SERVICE], admission=unsent, **it)
            )
            async with connect(f"127.0.0.1:{port}", isolated=True) as channel:
                parts = await channel.unary(RANGE, b"", raw=True, as_chunks=True)
                assert isinstance(parts, Chunks)
                assert bytes(parts) == b"".join(PIECES) == await channel.unary(RANGE, b"", raw=True)
                assert unsent.total_bytes == 0
            nursery.cancel_scope.cancel()


async def test_a_reply_is_not_kept_after_it_has_been_sent():
    """Not even until the next garbage collection: its memory does not make that come sooner."""
    made = []

    class Pieces(list):
        """Unlike `Chunks` and a list, it can have weak references."""

    async def reply(request, call):
        parts = Chunks(Pieces(PIECES))
        made.append(weakref.ref(parts.pieces))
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
                        received.pieces = Pieces()
                        arrived = weakref.ref(received.pieces)
                        del received
                        assert arrived() is None
                    assert [it() for it in made] == [None] * 3
                nursery.cancel_scope.cancel()
    finally:
        gc.enable()


class Kernel:
    """A socket as `Output` sees it, which takes everything at once."""

    unsent_bytes = 0
    is_closed = False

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
