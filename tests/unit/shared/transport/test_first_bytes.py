"""One port for all protocols: the first bytes select one, and a client of any other gets an error."""

import ssl
from contextlib import suppress
from functools import partial

import pytest
import structlog.testing
import trio

from raftd.serving.tls.access_control import Guard
from raftd.serving.tls.refusal_log import RefusalLog
from raftd.serving.transport import grpc_server
from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.outcomes import Outcome
from raftd.shared.tls.contexts import client_context
from raftd.shared.tls.identity import Role
from raftd.shared.transport.client.channel import connect
from tests.support.http import get
from tests.support.tls.certificates import issue, period
from tests.support.tls.listener import Listener
from tests.support.waiting import BOUND_S
from tests.unit.shared.service import UNARY, Host, call, hosting


async def all_of(stream: trio.abc.ReceiveStream) -> bytes:
    received = b""
    while data := await stream.receive_some():
        received += data
    return received


async def application(scope, receive, send):
    body = b""
    while (message := await receive())["type"] == "http.request":
        body += message["body"]
        if not message["more_body"]:
            break
    headers = [(b"content-type", b"text/plain")]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    await send({"type": "http.response.body", "body": scope["path"].encode() + b" " + body})


async def test_http_and_grpc_on_one_port():
    host = Host()
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            serve = partial(grpc_server.serve, ["127.0.0.1:0"], host.services(), application=application)
            [port] = await nursery.start(serve)
            address = f"127.0.0.1:{port}"
            assert (await get(address, "/some/page")).text == "/some/page "
            async with connect(address, isolated=True) as channel:
                await call(channel, UNARY, b"do")
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            async with stream:
                # curl asks first when a body is large; and a second request follows on the same connection.
                await stream.send_all(
                    b"POST /a HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n"
                )
                assert (await stream.receive_some()).startswith(b"HTTP/1.1 100")
                await stream.send_all(b"abcGET /b HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
                answers = await all_of(stream)
            assert b"/a abc" in answers
            assert answers.endswith(b"/b ")
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "said", [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"hello\r\n", b"\x16\x03\x01\x02\x00\x01"]
)
async def test_another_protocol_gets_a_readable_answer(said):
    async with hosting() as host:
        stream = await trio.open_tcp_stream("127.0.0.1", host.port)
        async with stream:
            await stream.send_all(said)
            answer = await all_of(stream)
        assert answer.startswith(b"HTTP/1.1 400 Bad Request\r\n")
        assert answer.splitlines()[-1].startswith(b"this port")


async def test_a_malformed_http_request_is_refused():
    """The connection ends with an answer; the application is not asked."""
    async with trio.open_nursery() as nursery:
        serve = partial(grpc_server.serve, ["127.0.0.1:0"], [], application=application)
        [port] = await nursery.start(serve)
        for said in (b"GET / HTTP/1.1\r\n\r\n", b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\n\r\n"):
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            async with stream:
                await stream.send_all(said)
                assert (await stream.receive_some()).startswith(b"HTTP/1.1 4")
        nursery.cancel_scope.cancel()


async def test_a_silent_client_is_cut_off(monkeypatch):
    """Likewise a client that sends its first bytes too slowly, or only some of them."""
    monkeypatch.setattr("raftd.serving.transport.grpc_server.SLOW_INTERVAL_S", 0.05)
    async with hosting() as host:
        for said in (b"", b"P", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"GE"):
            stream = await trio.open_tcp_stream("127.0.0.1", host.port)
            async with stream:
                if said:
                    await stream.send_all(said)
                await all_of(stream)


async def test_refused_connections_are_logged_with_their_address():
    guard = Guard("clients", None, (), RefusalLog())
    with structlog.testing.capture_logs() as lines, trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            [port] = await nursery.start(partial(grpc_server.serve, ["127.0.0.1:0"], [], guard=guard))
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            address = stream.socket.getsockname()
            async with stream:
                await stream.send_all(b"hello\r\n")
                await all_of(stream)
            nursery.cancel_scope.cancel()
    [line] = lines
    assert (line["event"], line["peer"]) == ("connection refused", f"ipv4:127.0.0.1:{address[1]}")


async def test_a_server_that_hangs_is_unavailable(monkeypatch):
    """Hazard 84. The kernel accepts its connections, but the process never answers."""
    monkeypatch.setattr("raftd.shared.transport.client.channel.CONNECT_S", 0.05)
    silent = trio.socket.socket()
    with silent:
        await silent.bind(("127.0.0.1", 0))
        silent.listen()
        async with connect(f"127.0.0.1:{silent.getsockname()[1]}", isolated=True) as channel:
            with pytest.raises(Status) as failure:
                await call(channel, UNARY, b"do")
    assert (failure.value.code, failure.value.known_outcome) == (UNAVAILABLE, Outcome.NOT_DONE)


def test_alpn_is_offered():
    """Go's clients refuse a server without it."""
    from clientctl.tools.certificates.ca import CertificateAuthority
    from raftd.shared.tls import contexts

    ca = CertificateAuthority.make("both", period())
    credentials = issue(ca, Role.NODE, "n1").credentials(ca)
    client = contexts.client_context(credentials)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    one = client.wrap_bio(incoming, outgoing, server_hostname="localhost")
    other = contexts.server_context(credentials).wrap_bio(outgoing, incoming, server_side=True)
    for _ in range(3):
        for side in (one, other):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    assert one.selected_alpn_protocol() == other.selected_alpn_protocol() == "h2"


async def test_a_client_reports_what_a_server_of_another_protocol_says() -> None:
    async def answer(stream: trio.SocketStream) -> None:
        async with stream:
            await stream.receive_some()
            await stream.send_all(grpc_server.answer_in_text("this port speaks TLS: use https://"))

    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            [listener] = await nursery.start(partial(trio.serve_tcp, answer, 0, host="127.0.0.1"))
            address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
            async with connect(address, isolated=True) as channel:
                with pytest.raises(Status, match="this port speaks TLS: use https://"):
                    await call(channel, UNARY, b"do")
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("serves_http2", "protocol"), [(True, "h2"), (False, "http/1.1")])
async def test_a_port_agrees_only_to_a_protocol_that_it_serves(tmp_path, serves_http2, protocol):
    """curl and Go's health checks offer both, and do not fall back after the handshake."""
    listener = Listener(tmp_path)
    context = client_context.__wrapped__(listener.credentials(issue(listener.callers, Role.PROXY, "p1")))
    context.set_alpn_protocols(["h2", "http/1.1"])
    serve = partial(grpc_server.serve, ["127.0.0.1:0"], [], guard=listener.guard, serves_http2=serves_http2)
    async with trio.open_nursery() as nursery:
        [port] = await nursery.start(serve)
        stream = await trio.open_ssl_over_tcp_stream("127.0.0.1", port, ssl_context=context)
        await stream.do_handshake()
        assert stream.selected_alpn_protocol() == protocol
        await trio.aclose_forcefully(stream)
        nursery.cancel_scope.cancel()
