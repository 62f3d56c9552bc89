"""A socket with TLS takes all that has arrived in one round, as one in plaintext does."""

import socket

import trio

from clientctl.authority import Authority
from raftd.shared.transport.sockets import Socket, handshake
from raftd.shared.transport.tls.contexts import client_context, server_context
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
