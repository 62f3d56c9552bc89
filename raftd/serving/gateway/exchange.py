"""Wraps one HTTP request for the gateway: its caller, its body, and the JSON response."""

from collections.abc import Callable, Collection, Mapping
from http.client import responses
from typing import Final

import trio

from raftd.serving.gateway.encoding import compact
from raftd.serving.gateway.origin_checks import check_host, check_site
from raftd.serving.token_format import TOKEN_METADATA
from raftd.serving.transport.admission import Account
from raftd.serving.transport.asgi import Receive, Scope, Send
from raftd.shared import errors
from raftd.shared.budgets import STALL_S
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX
from raftd.shared.tasks.awake_clock import Timeout
from raftd.shared.tls.identity import Identity
from raftd.shared.transport.call import trailers_of

HTTP_STATUSES: Final = {
    errors.CANCELLED: 499,
    errors.UNKNOWN: 500,
    errors.INVALID_ARGUMENT: 400,
    errors.DEADLINE_EXCEEDED: 504,
    errors.NOT_FOUND: 404,
    errors.ALREADY_EXISTS: 409,
    errors.PERMISSION_DENIED: 403,
    errors.RESOURCE_EXHAUSTED: 429,
    errors.FAILED_PRECONDITION: 400,
    errors.ABORTED: 409,
    errors.OUT_OF_RANGE: 400,
    errors.UNIMPLEMENTED: 501,
    errors.INTERNAL: 500,
    errors.UNAVAILABLE: 503,
    errors.DATA_LOSS: 500,
    errors.UNAUTHENTICATED: 401,
}
BODY_BYTES: Final = LARGE_MESSAGE_BYTES_MAX * 4 // 3
"""The largest request body. It allows for base64, and is large enough that an oversized request hits the
usual size check first."""
_REQUEST_OVERHEAD_BYTES: Final = 32 * 1024
_JSON: Final = b"application/json"
_METADATA_PREFIX: Final = "grpc-metadata-"


class ClientLeft(Exception):
    """The client disconnected before it got a response."""


class Exchange:
    """One HTTP request and its response."""

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.method: str = scope["method"]
        self.path: str = scope["path"]
        self.query: bytes = scope["query_string"]
        host, port = (scope.get("client") or ("", 0))[:2]
        self.peer = f"http:{host}:{port}"
        headers = {
            name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]
        }
        self.metadata = {
            name.removeprefix(_METADATA_PREFIX): value
            for name, value in headers.items()
            if name.startswith(_METADATA_PREFIX)
        }
        if "authorization" in headers:  # etcd's gateway takes the token from this header
            self.metadata[TOKEN_METADATA] = headers["authorization"]
        self.account: Account = scope.get("account") or Account()
        self._headers = headers
        self._is_tls = scope.get("scheme") == "https"
        self._admit: Callable[[str], Identity | None] | None = scope.get("admit")
        self._receive = receive
        self._send = send
        self._has_begun_stream = False

    def admit(self, method_path: str) -> Identity | None:
        """Authorize the request, and return the caller's identity. Raises Status if it may not call this gRPC
        method.

        A dedicated plaintext HTTP port is open to all callers.
        """
        return None if self._admit is None else self._admit(method_path)

    def check_host(self, allowed: Collection[str]) -> None:
        """Raise Status if the request's Host header is not allowed."""
        if not self._is_tls:
            check_host(self.method, self.path, self._headers, allowed)

    def check_site(self, allowed: Collection[str]) -> None:
        """Raise Status if this is a cross-site request from a browser."""
        check_site(self._headers, allowed)

    async def body(self) -> bytes:
        """Return the whole body. Raises Status if it is too large, stalls, or does not fit in memory."""
        parts: list[bytes] = []
        size_bytes, more = _REQUEST_OVERHEAD_BYTES, True
        try:
            self.account.count_received(size_bytes)
            while more:
                part, more = await self._next_part()
                parts.append(part)
                size_bytes += len(part)
                self.account.count_received(len(part))
                if size_bytes - _REQUEST_OVERHEAD_BYTES > BODY_BYTES:
                    raise errors.REQUEST_TOO_LARGE.status()
        finally:
            self.account.count_received(-size_bytes)
        return b"".join(parts)

    async def _next_part(self) -> tuple[bytes, bool]:
        with Timeout(STALL_S):
            message = await self._receive()
            if message["type"] == "http.disconnect":
                raise ClientLeft
            return message.get("body", b""), message.get("more_body", False)
        raise Status(errors.DEADLINE_EXCEEDED, "the request did not arrive in time")

    async def watch_for_leaving(self, scope: trio.CancelScope) -> None:
        """Cancel `scope` when the client disconnects."""
        while (await self._receive())["type"] != "http.disconnect":
            pass
        scope.cancel()

    async def respond(self, status: int, body: str | Serialized, content_type: bytes = _JSON) -> None:
        await self._start(status, content_type)
        await self._send(
            {"type": "http.response.body", "body": body.encode() if isinstance(body, str) else body}
        )

    async def send_result(self, line: Serialized) -> None:
        """Send a line of a stream, or a piece of a large reply. It is one HTTP chunk, as in etcd: etcd3gw
        parses the chunks of a stream, not its lines."""
        if not self._has_begun_stream:
            await self._start(200)
            self._has_begun_stream = True
        await self._send({"type": "http.response.body", "body": line, "more_body": True})

    async def end_stream(self) -> None:
        if not self._has_begun_stream:
            await self._start(200)
        await self._send({"type": "http.response.body", "body": b""})

    async def fail(self, status: Status) -> None:
        """Send an error response. Clients of etcd's older gateway read `error` and `code`; those of the newer
        one read `code` and `message`."""
        http_status = HTTP_STATUSES[status.code]
        if self._has_begun_stream:
            error = {
                "code": status.code,
                "grpc_code": status.code,
                "http_code": http_status,
                "http_status": responses.get(http_status, "Client Closed Request"),
                "message": status.text,
            }
            line = compact({"error": error}) + "\n"
            await self._send({"type": "http.response.body", "body": line.encode()})
        else:
            error = {"error": status.text, "code": status.code, "message": status.text}
            await self._start(http_status, trailers=trailers_of(status))
            await self._send({"type": "http.response.body", "body": compact(error).encode()})

    async def _start(
        self, status: int, content_type: bytes = _JSON, trailers: Mapping[str, str] | None = None
    ) -> None:
        headers = [(b"content-type", content_type)]
        headers += [(name.encode(), value.encode()) for name, value in (trailers or {}).items()]
        await self._send({"type": "http.response.start", "status": status, "headers": headers})


def not_found_text(path: str) -> str:
    """Return the message for a path that this port does not serve."""
    if path in ("/status", "/status.json", "/keys"):
        return "Not Found: only proxyd serves this page, on its client port"
    return "Not Found"
