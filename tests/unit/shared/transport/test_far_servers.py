"""Connections with high latency: each message of the handshake is delayed."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.identity import Role
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.options import CONNECT_S, CONNECT_S_MAX
from tests.support.tls.certificates import issue
from tests.support.tls.listener import PUT, Listener
from tests.support.waiting import let_pass
from tests.unit.shared.service import UNARY


@asynccontextmanager
async def far(address: str, clock: MockClock, way_s: float) -> AsyncIterator[str]:
    """An address from which each message takes `way_s` to a server and back again. Nobody waits for it."""

    async def carry(source: trio.SocketStream, target: trio.SocketStream) -> None:
        async for message in source:
            clock.jump(way_s)
            await target.send_all(message)
        await target.aclose()

    async def relay(client: trio.SocketStream) -> None:
        host, _, port = address.rpartition(":")
        server = await trio.open_tcp_stream(host, int(port))
        async with client, server, trio.open_nursery() as both:
            both.start_soon(carry, client, server)
            both.start_soon(carry, server, client)

    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(partial(trio.serve_tcp, relay, 0, host="127.0.0.1"))
        yield f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


async def test_a_connection_that_makes_progress_continues(mock_clock: MockClock, tmp_path: Path) -> None:
    listener = Listener(tmp_path)
    credentials = listener.credentials(issue(listener.callers, Role.ADMIN, "bob"))
    began_at = trio.current_time()
    async with (
        listener.running(),
        far(listener.address, mock_clock, 0.3 * CONNECT_S) as address,
        connect(address, credentials=credentials, isolated=True) as channel,
    ):
        await channel.ready()
        assert CONNECT_S < trio.current_time() - began_at < CONNECT_S_MAX
        await channel.unary(UNARY, PUT)


async def test_a_connection_has_an_end_whatever_the_server_says(mock_clock: MockClock) -> None:
    """This one sends the beginning of a TLS record, byte by byte."""

    async def drip(client: trio.SocketStream) -> None:
        async with client:
            await client.receive_some()
            for byte in b"\x16\x03\x03\x40\x00" + bytes(1000):
                await let_pass(mock_clock, 0.5 * CONNECT_S)
                await client.send_all(bytes([byte]))
                await trio.testing.wait_all_tasks_blocked(0.001)

    async with trio.open_nursery() as nursery:
        [listener] = await nursery.start(partial(trio.serve_tcp, drip, 0, host="127.0.0.1"))
        address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        began_at = trio.current_time()
        async with connect(address, credentials=TlsCredentials(), isolated=True) as channel:
            with pytest.raises(Status) as failure:
                await channel.unary(UNARY, PUT)
        assert failure.value.code == UNAVAILABLE
        assert trio.current_time() - began_at <= CONNECT_S_MAX + CONNECT_S
        nursery.cancel_scope.cancel()
