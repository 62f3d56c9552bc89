"""Records and connections that wait are taken in one round, so that a busy process catches up."""

import socket
from contextlib import ExitStack

import trio
from trio.testing import assert_checkpoints, assert_no_checkpoints

from clientctl.internal.certificate_authority import Authority
from raftd.shared.tls.contexts import client_context, server_context
from raftd.shared.transport.server.listener import ACCEPTS_PER_ROUND, listen
from raftd.shared.transport.sockets import Socket, handshake
from tests.shared.certificates import issue, period


async def test_small_records_that_wait_are_taken_together_and_then_the_end() -> None:
    authority = Authority.make("both", period())
    credentials = issue(authority).credentials(authority)
    near, far = socket.socketpair()
    later = {"do_handshake_on_connect": False}
    with (
        server_context(credentials).wrap_socket(near, server_side=True, **later) as server,
        client_context(credentials).wrap_socket(far, server_hostname="127.0.0.1", **later) as client,
    ):
        async with trio.open_nursery() as nursery:
            for side in (server, client):
                side.setblocking(False)
                nursery.start_soon(handshake, side)
        messages = [b"message %d" % number for number in range(20)]
        for message in messages:
            client.send(message)
        client.shutdown(socket.SHUT_WR)
        taking, taken = trio.open_memory_channel(len(messages) + 1)
        Socket(server, lambda: None).read_by(taking.send_nowait)
        assert [await taken.receive(), await taken.receive()] == [b"".join(messages), b""]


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
