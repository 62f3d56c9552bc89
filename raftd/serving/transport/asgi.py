"""Runs an ASGI application for one request, over any HTTP version. A response body may be `Chunks`."""

import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, Protocol

from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.header_blocks import Headers
from raftd.shared.tasks.containment import report

Scope = Mapping[str, Any]
Receive = Callable[[], Awaitable[Mapping[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]

_ABSOLUTE_TARGET: Final = re.compile(r"https?://(?:[^/?@]*@)?([^/?]*)/?", re.IGNORECASE)


class Responder(Protocol):
    """Reads a request's body, and writes its response."""

    async def receive(self) -> Mapping[str, Any]:
        """Return the request's next ASGI message."""

    def begin(self, status: int, headers: Headers) -> None: ...

    async def write(self, body: Serialized, *, is_last: bool) -> None:
        """Send a part of the body, waiting if the client is far behind."""


def scope_of(
    version: str, method: str, target: str, headers: Iterable[tuple[bytes, bytes]]
) -> dict[str, Any]:
    """Return the ASGI scope of a request."""
    if absolute := _ABSOLUTE_TARGET.match(target):
        # The host in an absolute URL replaces the Host header (RFC 9112, 3.2.2).
        others = [header for header in headers if header[0] != b"host"]
        headers = [(b"host", absolute[1].encode("latin-1")), *others]
        target = "/" + target[absolute.end() :]
    path, _, query = target.partition("?")
    scope = {"type": "http", "http_version": version, "method": method, "path": path}
    return {**scope, "query_string": query.encode("latin-1"), "headers": list(headers)}


async def answer(application: Application, scope: Scope, responder: Responder) -> None:
    """Run the application. An exception is logged, and answered with 500 unless the response has already
    started."""
    start: dict[str, Any] = {}
    has_begun = False

    async def send(message: dict[str, Any]) -> None:
        nonlocal start, has_begun
        if message["type"] == "http.response.start":
            start = message  # delay the headers: the body's length may be known soon
            return
        body, has_more = message.get("body", b""), message.get("more_body", False)
        if not has_begun:
            length = [] if has_more else [(b"content-length", b"%d" % len(body))]
            responder.begin(start["status"], [*start["headers"], *length])
            has_begun = True
        await responder.write(b"" if scope["method"] == "HEAD" else body, is_last=not has_more)

    try:
        await application(scope, responder.receive, send)
    except Exception as error:
        report("page", error, path=scope["path"])
        if not has_begun:
            start = {"status": 500, "headers": [(b"content-type", b"text/plain")]}
            await send({"type": "http.response.body", "body": b"Internal Server Error\n"})
    except BaseExceptionGroup as group:
        # The request failed while it was being cancelled. Drop the error: there is no client to report it to,
        # and it would stop the server.
        raise group.split(Exception)[1] or group from None
