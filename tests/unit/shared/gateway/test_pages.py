"""Pages and JSON beside gRPC, on one port, by both versions of HTTP."""

import json
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import h2.config
import h2.connection
import h2.events
import pytest
import structlog.testing
import trio

from raftd.serving.transport import grpc_server
from raftd.shared.transport import options
from tests.support.waiting import BOUND_S

LARGE = 3 << 20


async def application(scope: Mapping[str, Any], receive: Any, send: Any) -> None:
    """Says what it was asked; some paths do something else."""
    if scope["path"] == "/fails":
        raise ZeroDivisionError
    body, more = b"", True
    while more:
        message = await receive()
        body += message["body"]
        more = message.get("more_body", False)
    await send({"type": "http.response.start", "status": 207, "headers": [(b"content-type", b"text/plain")]})
    if scope["path"] == "/endless":
        try:
            await send({"type": "http.response.body", "body": b"begun", "more_body": True})
            await receive()
        finally:
            LEFT.append(scope["path"])
        return
    headers = {name.decode(): value.decode() for name, value in scope["headers"]}
    asked = [scope["method"], scope["path"], scope["query_string"].decode(), headers.get("x-mine"), len(body)]
    part = b" " * (LARGE if scope["path"] == "/large" else 1)
    for _ in range(3):
        await send({"type": "http.response.body", "body": part, "more_body": True})
    await send({"type": "http.response.body", "body": json.dumps(asked).encode()})


LEFT: list[str] = []


class Client:
    """A client of HTTP/2 that knows nothing of gRPC."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self.http = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        self.http.initiate_connection()
        self.status: dict[int, str] = {}
        self.bodies: dict[int, bytes] = {}
        self.ended: set[int] = set()

    async def ask(self, method: str, path: str, body: bytes = b"") -> int:
        number = self.http.get_next_available_stream_id()
        headers = [
            (":method", method),
            (":scheme", "http"),
            (":path", path),
            (":authority", "x"),
            ("x-mine", "1"),
        ]
        self.http.send_headers(number, headers, end_stream=not body)
        while body:
            window = self.http.local_flow_control_window(number)
            size = min(window, self.http.max_outbound_frame_size, len(body))
            if size:
                self.http.send_data(number, body[:size], end_stream=size == len(body))
                body = body[size:]
            else:
                await self.receive()
        await self.stream.send_all(self.http.data_to_send())
        return number

    async def receive(self) -> None:
        await self.stream.send_all(self.http.data_to_send())
        for event in self.http.receive_data(await self.stream.receive_some()):
            if isinstance(event, h2.events.ResponseReceived):
                self.status[event.stream_id] = dict(event.headers)[":status"]
            elif isinstance(event, h2.events.DataReceived):
                self.bodies[event.stream_id] = self.bodies.get(event.stream_id, b"") + event.data
                self.http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, h2.events.StreamEnded):
                self.ended.add(event.stream_id)

    async def answer(self, number: int) -> tuple[str, bytes]:
        while number not in self.ended:
            await self.receive()
        return self.status[number], self.bodies.get(number, b"")


@asynccontextmanager
async def connected() -> AsyncIterator[trio.SocketStream]:
    """To a server with the application."""
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            serve = partial(grpc_server.serve, ["127.0.0.1:0"], [], application=application)
            [number] = await nursery.start(serve)
            async with await trio.open_tcp_stream("127.0.0.1", number) as stream:
                yield stream
            nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_http2_is_served_like_http1() -> None:
    async with connected() as stream:
        client = Client(stream)
        asked = [
            (await client.ask("GET", "/a?b=c"), ["GET", "/a", "b=c", "1", 0]),
            (await client.ask("POST", "/b", b"x" * LARGE), ["POST", "/b", "", "1", LARGE]),
            (await client.ask("PUT", "/large"), ["PUT", "/large", "", "1", 0]),
        ]
        for number, said in asked:
            status, body = await client.answer(number)
            assert (status, json.loads(body)) == ("207", said)
        assert await client.answer(await client.ask("HEAD", "/a")) == ("207", b"")


async def test_a_page_that_goes_wrong_ends_alone() -> None:
    async with connected() as stream:
        client = Client(stream)
        with structlog.testing.capture_logs() as log:
            failed, good = await client.ask("GET", "/fails"), await client.ask("GET", "/a")
            assert (await client.answer(failed))[0] == "500"
            assert (await client.answer(good))[0] == "207"
        assert [(line["event"], line["path"]) for line in log] == [("unexpected error in a page", "/fails")]


async def test_a_client_that_leaves_a_page() -> None:
    async with connected() as stream:
        client = Client(stream)
        endless = await client.ask("GET", "/endless")
        while endless not in client.bodies:
            await client.receive()
        client.http.reset_stream(endless)
        assert (await client.answer(await client.ask("GET", "/a")))[0] == "207"
        assert LEFT == ["/endless"]


async def test_a_connection_stays_open_between_two_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients keep connections in a pool, and do not repeat a write. But a request has to come in time."""
    monkeypatch.setattr("raftd.serving.transport.http1.STALL_S", 0.05)
    request = b"GET /a HTTP/1.1\r\nHost: x\r\nx-mine: 1\r\n\r\n"
    async with connected() as stream:
        for _ in range(3):
            await stream.send_all(request)
            said = b""
            while not said.endswith(b"0\r\n\r\n"):
                said += await stream.receive_some()
            with trio.move_on_after(0.15) as waiting:
                assert await stream.receive_some() == b""
            assert waiting.cancelled_caught, "the server has ended the connection"
        await stream.send_all(request[:20])
        assert await stream.receive_some() == b""


def test_a_client_with_both_versions_gets_http2() -> None:
    """Balancers offer both, and carry gRPC."""
    from clientctl.tools.certificates.ca import CertificateAuthority
    from raftd.shared.tls import contexts
    from raftd.shared.tls.identity import Role
    from tests.support.tls.certificates import issue, period

    ca = CertificateAuthority.make("both", period())
    credentials = issue(ca, Role.NODE, "n1").credentials(ca)
    both, one_alone = ["http/1.1", "h2"], ["http/1.1"]
    for offered, chosen in ((both, "h2"), (both[::-1], "h2"), (one_alone, "http/1.1")):
        client = contexts.client_context.__wrapped__(credentials)
        client.set_alpn_protocols(offered)
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        one = client.wrap_bio(incoming, outgoing, server_hostname="localhost")
        other = contexts.server_context(credentials).wrap_bio(outgoing, incoming, server_side=True)
        for _ in range(3):
            for side in (one, other):
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        assert one.selected_alpn_protocol() == chosen


assert options.STREAM_BYTES < LARGE
