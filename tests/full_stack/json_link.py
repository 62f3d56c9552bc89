"""HTTP/1.1 and the JSON gateway, behind the interface of a gRPC channel. One connection per request."""

import json
import warnings
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from typing import Any

import h11
import trio
from google.protobuf import json_format
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from raftd.serving.gateway.routes import routes
from raftd.shared import errors
from raftd.shared.budgets import STALL_S
from raftd.shared.errors import Status
from raftd.shared.transport.stream import StreamEnded
from tests.full_stack.system.network import Socket

ROUTES = {route.method.path: (path, route.reply) for path, route in reversed(routes(()).items())}
READ_BYTES = 1 << 20


class Request:
    """One HTTP request and the lines of its response. All methods raise Status."""

    def __init__(self, endpoint: str, path: str, metadata: Mapping[str, str] | None = None) -> None:
        self._endpoint, self._path = endpoint, path
        self._headers = [("host", endpoint)] + [
            ("authorization" if name == "token" else f"grpc-metadata-{name}", value)
            for name, value in (metadata or {}).items()
        ]
        self._http = h11.Connection(h11.CLIENT)
        self._socket: Socket | None = None
        self._received = b""

    async def start(self, method: str, body: bytes = b"") -> None:
        host, port = self._endpoint.split(":")
        headers = [*self._headers, ("content-length", str(len(body)))]
        data = self._http.send(h11.Request(method=method, target=self._path, headers=headers)) + body
        try:
            self._socket = (await trio.open_tcp_stream(host, int(port))).detach_socket(STALL_S)
            while data:
                data = data[self._socket.send(data) :]
        except OSError as error:
            raise Status(errors.UNAVAILABLE, str(error)) from None

    async def status(self) -> int:
        while not isinstance(event := await self._next_event(), h11.Response):
            pass
        return event.status_code

    async def _next_event(self) -> object:
        try:
            if (event := self._http.next_event()) is h11.NEED_DATA:
                await trio.lowlevel.wait_readable(self._socket)
                with suppress(BlockingIOError):
                    self._http.receive_data(self._socket.recv(READ_BYTES))
        except (OSError, h11.RemoteProtocolError) as error:
            raise Status(errors.UNAVAILABLE, str(error)) from None
        return event

    async def next_object(self) -> dict[str, Any]:
        """Raises StreamEnded after the last one."""
        while b"\n" not in self._received:
            if self._http.their_state in (h11.DONE, h11.MUST_CLOSE):
                if not self._received:
                    raise StreamEnded
                break
            if isinstance(event := await self._next_event(), h11.Data):
                self._received += event.data
        line, _, self._received = self._received.partition(b"\n")
        return json.loads(line)

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()


class _Stream(Request):
    """The body is sent once, so all messages after the first are dropped."""

    def __init__(self, endpoint: str, method: MethodDescriptor, metadata: Mapping[str, str] | None) -> None:
        path, self._reply = ROUTES[f"/{method.containing_service.full_name}/{method.name}"]
        super().__init__(endpoint, path, metadata)

    async def send(self, message: Message) -> None:
        if self._socket is None:
            await self.start("POST", json.dumps(json_format.MessageToDict(message)).encode())

    async def receive_all(self) -> list[Message]:
        found = await self.next_object()
        if error := found.get("error"):
            error = error if isinstance(error, dict) else found
            raise Status(error["code"], error["message"])
        with warnings.catch_warnings(action="ignore", category=FutureWarning):  # of base64, on Python 3.15
            return [json_format.ParseDict(found.get("result", found), self._reply())]


class JsonLink:
    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint

    async def unary(
        self, method: MethodDescriptor, request: Message, *, timeout: float, metadata: Mapping[str, str]
    ) -> Message:
        with trio.move_on_after(timeout):
            async with self.stream(method, request, metadata=metadata) as stream:
                return (await stream.receive_all())[0]
        raise errors.TIMEOUT.status()

    @asynccontextmanager
    async def stream(
        self, method: MethodDescriptor, request: Message | None = None, *, metadata: Mapping[str, str]
    ) -> AsyncIterator[_Stream]:
        with closing(_Stream(self._endpoint, method, metadata)) as stream:
            if request is not None:
                await stream.send(request)
            yield stream


def connect_json(endpoint: str) -> nullcontext[JsonLink]:
    return nullcontext(JsonLink(endpoint))
