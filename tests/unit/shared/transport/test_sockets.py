"""Records and connections that wait are taken in one round, so that a busy process catches up."""

import math
import random
import socket
import ssl
from contextlib import ExitStack, suppress

import pytest
import trio
from trio.testing import assert_checkpoints, assert_no_checkpoints

from clientctl.tools.certificates.ca import CertificateAuthority
from raftd.serving.transport.listener import ACCEPTS_PER_ROUND, listen
from raftd.shared.tls.contexts import client_context, server_context
from raftd.shared.transport.raw_sockets import KERNEL_UNSENT_BYTES, detach_socket, handshake
from raftd.shared.transport.sockets import Socket
from raftd.shared.transport.tls import TlsSession
from tests.support.tls.certificates import issue, period


@pytest.fixture
async def ends():
    """The socket and the session of a server and of a client, after their handshake."""
    ca = CertificateAuthority.make("both", period())
    credentials = issue(ca).credentials(ca)
    near, far = socket.socketpair()
    sessions = TlsSession(server_context(credentials)), TlsSession(client_context(credentials), "127.0.0.1")
    with near, far:
        async with trio.open_nursery() as nursery:
            for side, session in zip((near, far), sessions, strict=True):
                side.setblocking(False)
                nursery.start_soon(handshake, side, session)
        yield near, sessions[0], far, sessions[1]


def arrivals(connected, session):
    taking, taken = trio.open_memory_channel(math.inf)
    reading = Socket(connected, lambda: None, session)
    reading.read_by(taking.send_nowait)
    return reading, taken


async def test_small_records_that_wait_are_taken_together_and_then_the_end(ends) -> None:
    near, server, far, client = ends
    messages = [b"message %d" % number for number in range(20)]
    for message in messages:
        far.send(client.encrypt(message))
    far.shutdown(socket.SHUT_WR)
    _, taken = arrivals(near, server)
    assert [await taken.receive(), await taken.receive()] == [b"".join(messages), b""]


@pytest.mark.parametrize("piece_bytes", [1, 7, 16_384, 16_407, 70_000])
@pytest.mark.slow
async def test_records_may_arrive_in_any_pieces(ends, piece_bytes) -> None:
    _, server, _, client = ends
    message = random.Random(0).randbytes(100_000)
    records = client.encrypt(message)
    pieces = [records[start : start + piece_bytes] for start in range(0, len(records), piece_bytes)]
    assert b"".join(map(server.decrypt, pieces)) == message


async def test_a_forged_record_ends_the_connection_after_the_data_before_it(ends) -> None:
    near, server, far, client = ends
    good, forged = client.encrypt(b"good"), bytearray(client.encrypt(b"forged"))
    forged[-1] ^= 1
    far.send(good + forged + client.encrypt(b"later"))
    reading, taken = arrivals(near, server)
    assert [await taken.receive(), await taken.receive()] == [b"good", b""]
    assert isinstance(reading.failure, ssl.SSLError)
    reading.send(b"dropped")


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_data_that_arrives_with_the_handshake_is_read_and_so_is_the_closing_alert(version) -> None:
    ca = CertificateAuthority.make("both", period())
    credentials = issue(ca).credentials(ca)
    context = server_context.__wrapped__(credentials)
    context.maximum_version = version
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context.wrap_bio(incoming, outgoing, server_side=True)
    client = TlsSession(client_context(credentials), "127.0.0.1")
    near, far = socket.socketpair()

    async def greet_and_leave():
        is_handshake_done = False
        while not is_handshake_done:
            await trio.lowlevel.wait_readable(far)
            incoming.write(far.recv(65_536))
            with suppress(ssl.SSLWantReadError):
                is_handshake_done = server.write(b"settings") > 0
                server.unwrap()
            far.sendall(outgoing.read())

    with near, far:
        near.setblocking(False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(greet_and_leave)
            await handshake(near, client)
        reading, taken = arrivals(near, client)
        assert [await taken.receive(), await taken.receive()] == [b"settings", b""]
        assert reading.failure is None


async def test_a_round_takes_as_much_of_a_large_reply_as_it_is_allowed() -> None:
    for round_bytes, expected in ((64 << 10, [64 << 10, 64 << 10, 100]), (512 << 10, [(128 << 10) + 100])):
        near, far = socket.socketpair()
        with near, far:
            near.setblocking(False)
            far.sendall(bytes((128 << 10) + 100))
            taking, taken = trio.open_memory_channel(len(expected))
            reading = Socket(near, lambda: None)
            reading.read_by(taking.send_nowait, round_bytes)
            assert [len(await taken.receive()) for _ in expected] == expected
            reading.close()


async def test_connections_that_wait_are_accepted_together_up_to_a_bound() -> None:
    (listener,) = await listen("127.0.0.1:0")
    with listener.socket, ExitStack() as opened:
        for _ in range(2 * ACCEPTS_PER_ROUND):
            opened.enter_context(socket.create_connection(listener.socket.getsockname()))
        for number in range(ACCEPTS_PER_ROUND + 1):
            with assert_no_checkpoints() if number % ACCEPTS_PER_ROUND else assert_checkpoints():
                opened.enter_context((await listener.accept()).socket)


async def test_the_kernel_takes_little_for_a_peer_that_does_not_read() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        with detach_socket(await trio.open_tcp_stream(*server.getsockname()), 30) as sending:
            sending.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
            taken = 0
            with suppress(BlockingIOError):
                while True:
                    taken += sending.send(bytes(4096))
    assert taken < 8 * KERNEL_UNSENT_BYTES
