"""A port behind a load balancer: whose PROXY header it believes, and how it closes."""

import math
import socket
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import pytest
import trio
import trio.testing

from raftd.serving.tls.access_control import Guard
from raftd.serving.tls.refusal_log import RefusalLog
from raftd.serving.transport import grpc_server
from raftd.serving.transport.balancer import Balancer
from raftd.shared.http2.frames import PREFACE
from raftd.shared.settings.networks import parse_networks
from tests.support import http
from tests.support.waiting import BOUND_S

LINE = b"PROXY TCP4 10.1.2.3 10.0.0.1 4000 5379\r\n"
REQUEST = b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"
EMPTY_SETTINGS = b"\0\0\0\4\0\0\0\0\0"
PORTS = (4000).to_bytes(2) + (5379).to_bytes(2)
IPV4 = socket.inet_aton("10.1.2.3") + bytes(4) + PORTS
IPV6 = socket.inet_pton(socket.AF_INET6, "fd00::7") + bytes(16) + PORTS


def binary(command, protocol, body):
    return b"\r\n\r\n\0\r\nQUIT\n" + bytes((command, protocol)) + len(body).to_bytes(2) + body


async def tell_client(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/plain")]})
    await send({"type": "http.response.body", "body": "<{} {}>".format(*scope["client"]).encode()})


@asynccontextmanager
async def port(balancers="127.0.0.1", plaintext="private"):
    """Yield the address, and a function that begins the shutdown."""
    guard = Guard("clients", None, (), RefusalLog(), networks=parse_networks(plaintext))
    options = {"application": tell_client, "guard": guard, "balancer": Balancer(parse_networks(balancers))}
    serving = trio.CancelScope()

    async def serve(task_status):
        with serving:
            await grpc_server.serve(["127.0.0.1:0"], [], task_status=task_status, **options)

    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            [number] = await nursery.start(serve)
            yield f"127.0.0.1:{number}", serving.cancel
            serving.cancel()


async def answer_to(pieces, **options):
    received = b""
    async with port(**options) as (address, _), await http.open_stream(address, None) as stream:
        with suppress(trio.BrokenResourceError):
            for piece in pieces:
                await stream.send_all(piece)
                await trio.testing.wait_all_tasks_blocked()
            async for data in stream:
                received += data
    return received


@pytest.mark.parametrize(
    ("header", "client"),
    [
        (LINE, b"<10.1.2.3 4000>"),
        (b"PROXY TCP6 FD00:0::7 ::1 4000 5379\r\n", b"<fd00::7 4000>"),
        (b"PROXY UNKNOWN\r\n", b"<127.0.0.1 "),
        (binary(0x21, 0x11, IPV4 + b"\xea\x00\x02id"), b"<10.1.2.3 4000>"),
        (binary(0x21, 0x21, IPV6), b"<fd00::7 4000>"),
        (binary(0x20, 0x11, IPV4), b"<127.0.0.1 "),
    ],
)
async def test_the_header_names_the_client_however_it_is_split(header, client):
    assert client in await answer_to([header + REQUEST])
    assert client in await answer_to([*(bytes([byte]) for byte in header), REQUEST])


@pytest.mark.parametrize(
    "header",
    [
        b"",
        LINE + LINE,
        LINE.replace(b"10.1.2.3", b"localhost"),
        LINE.replace(b"TCP4", b"TCP6"),
        LINE.replace(b"4000", b"70000"),
        b"PROXY UNKNOWN" + b" " * 100 + b"\r\n",
        binary(0x31, 0x11, IPV4),
        binary(0x21, 0x21, IPV4),
    ],
)
async def test_a_balancer_must_send_one_valid_header(header):
    assert await answer_to([header + REQUEST]) == b""


@pytest.mark.parametrize("balancers", ["", "127.0.79.0/24"])
async def test_nobody_else_may_send_one(balancers):
    assert await answer_to([LINE + REQUEST], balancers=balancers) == b""
    assert b"<127.0.0.1 " in await answer_to([REQUEST], balancers=balancers)


@pytest.mark.parametrize("plaintext", ["", "192.168.0.0/16"])
async def test_plaintext_depends_on_the_clients_address(plaintext):
    assert await answer_to([LINE + REQUEST], plaintext=plaintext) == b""


@pytest.mark.parametrize("state", ["not accepted", "silent", "between requests"])
async def test_a_stopping_port_serves_those_whom_the_balancer_has_sent(monkeypatch, state):
    monkeypatch.setattr(grpc_server, "HANDOVER_S", BOUND_S)
    async with port() as (address, stop):
        connected = socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])))
        connected.sendall(LINE)
        async with trio.SocketStream(trio.socket.from_stdlib_socket(connected)) as stream:
            ask = partial(http.ask, stream, address, "/")
            if state == "silent":
                await trio.testing.wait_all_tasks_blocked()
            elif state == "between requests":
                await ask()
            stop()
            await trio.testing.wait_all_tasks_blocked()
            while (await ask()).headers.get("connection") != "close":
                pass


async def test_the_handover_does_not_prolong_the_shutdown(mock_clock):
    """A daemon that exceeds its time exits with an error. These clients wait out every step."""

    async def shutdown_s(balancers, header):
        async with AsyncExitStack() as clients:
            async with port(balancers) as (address, _):
                for request in (b"GET / HTTP/1.1\r\nhost: x\r\n\r\n", PREFACE + EMPTY_SETTINGS):
                    stream = await clients.enter_async_context(await http.open_stream(address, None))
                    await stream.send_all(header + request)
                    await stream.receive_some()
                began_at, mock_clock.autojump_threshold = trio.current_time(), 0
            mock_clock.autojump_threshold = math.inf
            return trio.current_time() - began_at

    assert await shutdown_s("127.0.0.1", LINE) == pytest.approx(await shutdown_s("", b""))
