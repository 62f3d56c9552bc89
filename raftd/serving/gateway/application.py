"""The gateway as an ASGI application: dispatches requests and formats errors.

A request's body is read completely before it is handled. A stream's replies are sent as one JSON object per
line.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Final

import trio

from raftd.serving.gateway.calls import call_stream
from raftd.serving.gateway.encoding import compact, parse, render
from raftd.serving.gateway.exchange import ClientLeft, Exchange, not_found_text
from raftd.serving.gateway.rendering import SLICE_BYTES, Renderer, contiguous
from raftd.serving.gateway.routes import Route
from raftd.serving.transport.asgi import Receive, Scope, Send
from raftd.serving.transport.call_counters import Traffic
from raftd.serving.transport.local_calls import AwaitedCall, log_unexpected
from raftd.shared import errors
from raftd.shared.budgets import SMALL_BYTES
from raftd.shared.errors import Status, status_for
from raftd.shared.etcd.version import CLUSTER_VERSION, ETCD_VERSION
from raftd.shared.http2.chunks import Serialized
from raftd.shared.tls.limits import CERTIFICATES_POLL_S

HealthPage = Callable[[bytes], Awaitable[tuple[int, str]]]
"""Takes the query string of /health, and returns the HTTP status and body."""

HEALTH_METHOD: Final = "/grpc.health.v1.Health/Check"
"""Permission to call this method also grants access to /health and /version."""

PARSED_INLINE_BYTES: Final = SMALL_BYTES
"""A larger request body is parsed on a thread. A body of this size takes 10 ms if it consists of small
operations."""
PARSER_THREADS: Final = 2
"""The threads share the GIL, so a second thread adds no speed. It only keeps other requests from waiting
behind a very large body."""
_WRONG_METHOD: Final = errors.Error(errors.UNIMPLEMENTED, "Method Not Allowed")
_NO_V2: Final = "etcd's v2 API is not served; use a v3 client\n"


class Gateway:
    """An ASGI application. `hosts` are the names from --host-whitelist. At most `calls_max` calls
    run at once, unless that is 0; as in etcd, the others wait. `traffic` counts them together with gRPC
    calls."""

    def __init__(
        self,
        routes: Mapping[str, Route],
        health: HealthPage,
        hosts: Collection[str] = (),
        calls_max: int = 0,
        traffic: Traffic | None = None,
    ) -> None:
        self._traffic = traffic or Traffic()
        self._call_slots = trio.CapacityLimiter(calls_max) if calls_max else nullcontext()
        self._hosts = hosts
        self._routes = routes
        self._health = health
        self._stopping = trio.Event()
        self._grace_s = 0.0
        self._refusal = errors.STOPPING.status()
        self._renderer = Renderer()
        self._parser_limiter = trio.CapacityLimiter(PARSER_THREADS)

    def stop(self, grace_s: float, refusal: Status | None = None) -> None:
        """End streams now and other calls after `grace_s`, as the gRPC server does."""
        self._grace_s = grace_s
        self._refusal = refusal or self._refusal
        self._stopping.set()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with suppress(ClientLeft):
            await self._answer(Exchange(scope, receive, send))

    async def _answer(self, exchange: Exchange) -> None:
        try:
            exchange.check_host(self._hosts)
            match exchange.method, exchange.path:
                case "OPTIONS", _:
                    # As in etcd. HAProxy's `option httpchk` sends OPTIONS / as its health check.
                    await exchange.respond(200, "")
                case "GET" | "HEAD", "/version":
                    exchange.admit(HEALTH_METHOD)
                    version = {"etcdserver": ETCD_VERSION, "etcdcluster": CLUSTER_VERSION}
                    await exchange.respond(200, compact(version))
                case "GET" | "HEAD", "/health":
                    exchange.admit(HEALTH_METHOD)
                    await exchange.respond(*await self._health(exchange.query))
                case _, "/version" | "/health":
                    raise _WRONG_METHOD.status()
                case _, path if path.split("/")[1:2] == ["v2"]:
                    # Clients of v2 take a 404 with a JSON body to mean that the key does not exist.
                    await exchange.respond(404, _NO_V2, b"text/plain; charset=utf-8")
                case _:
                    await self._call(exchange)
        except ClientLeft:
            raise
        except Exception as error:
            await exchange.fail(status_for(error, partial(log_unexpected, exchange.path)))

    async def _call(self, exchange: Exchange) -> None:
        route = self._routes.get(exchange.path)
        if route is None:
            raise Status(errors.NOT_FOUND, not_found_text(exchange.path))
        if exchange.method != "POST":
            raise _WRONG_METHOD.status()
        exchange.check_site(self._hosts)
        calls = self._traffic.calls_of(route.method)
        code = errors.CANCELLED
        calls.started += 1
        try:
            if await self._answer_call(exchange, route):
                code = errors.OK
        except ClientLeft:
            raise
        except Exception as error:
            status = status_for(error, partial(log_unexpected, exchange.path))
            code = status.code
            raise status from None
        finally:
            calls.ended[code] += 1

    async def _answer_call(self, exchange: Exchange, route: Route) -> bool:
        """Return False if the client has left before the call had ended. Raises Status."""
        call = AwaitedCall(route.method, route.start, tuple(exchange.metadata.items()), exchange.peer)
        try:
            call.identity = exchange.admit(route.method.path)
        except Status as refused:
            exchange.account.on_refused(call, refused)
            raise
        requests = await self._read_requests(exchange, route)
        self._traffic.calls_of(route.method).received += len(requests)
        self._traffic.count_messages(received_bytes=sum(map(len, requests)))
        has_ended = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(exchange.watch_for_leaving, nursery.cancel_scope)
            await self._run(exchange, route, requests, call)
            has_ended = True
            if route.method.is_stream:
                await exchange.end_stream()
            else:
                await self._send_reply(exchange, route, call)
            nursery.cancel_scope.cancel()
        return has_ended

    async def _read_requests(self, exchange: Exchange, route: Route) -> list[bytes]:
        """Read the body, and return its requests in protobuf's encoding. Raises Status."""
        body = await exchange.body()
        parse_body = partial(parse, body, route.request, is_stream=route.method.client_streaming)
        if len(body) <= PARSED_INLINE_BYTES:
            return parse_body()
        try:
            exchange.account.count_received(len(body))
            return await trio.to_thread.run_sync(parse_body, limiter=self._parser_limiter)
        finally:
            exchange.account.count_received(-len(body))

    @contextmanager
    def _sending(self, exchange: Exchange, route: Route, size_bytes: int) -> Iterator[None]:
        self._traffic.calls_of(route.method).sent += 1
        self._traffic.count_messages(sent_bytes=size_bytes)
        exchange.account.count_unsent(size_bytes)
        try:
            yield
        finally:
            exchange.account.count_unsent(-size_bytes)

    async def _send_result(self, exchange: Exchange, route: Route, reply: Serialized) -> None:
        with self._sending(exchange, route, len(reply)):
            line = await self._renderer.result_line(reply, route.reply)
        await exchange.send_result(line)

    async def _send_reply(self, exchange: Exchange, route: Route, call: AwaitedCall) -> None:
        """Send a unary call's reply. A large one is rendered only as fast as the client reads, and is in
        memory just once."""
        with self._sending(exchange, route, len(call.reply or b"")):
            data = await contiguous(call.reply or b"")
            call.reply = None
            if len(data) <= SLICE_BYTES:
                await exchange.respond(200, render(route.reply.FromString(data)))
            else:
                await self._renderer.render(data, route.reply, exchange.send_result)
                await exchange.end_stream()

    async def _run(
        self, exchange: Exchange, route: Route, requests: Sequence[bytes], call: AwaitedCall
    ) -> None:
        """Run the call, and send the results of a streaming method. Raises Status."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_on_shutdown, route)
            if call.identity is not None:
                nursery.start_soon(_end_when_unauthorized, exchange, route)
            async with self._call_slots:
                if route.method.is_stream:
                    send = partial(self._send_result, exchange, route)
                    await call_stream(route, requests, call, exchange.account, send)
                else:
                    call.request = requests[0]
                    await call.result(exchange.account)
            nursery.cancel_scope.cancel()

    async def _end_on_shutdown(self, route: Route) -> None:
        await self._stopping.wait()
        if not route.method.is_open_ended:
            await trio.sleep(self._grace_s)
        raise self._refusal.copy()


async def _end_when_unauthorized(exchange: Exchange, route: Route) -> None:
    """End the call if the caller's certificate expires or is revoked."""
    while True:
        await trio.sleep(CERTIFICATES_POLL_S)
        exchange.admit(route.method.path)
