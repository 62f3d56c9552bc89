"""A minimal HTTP client: one request and its response."""

import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import h11
import trio


@dataclass(frozen=True)
class Answer:
    status: int
    content_type: str
    text: str
    headers: Mapping[str, str] = field(default_factory=dict)


async def open_stream(address: str, tls: ssl.SSLContext | None) -> trio.abc.Stream:
    host, _, port = address.rpartition(":")
    stream = await trio.open_tcp_stream(host, int(port))
    return stream if tls is None else trio.SSLStream(stream, tls, server_hostname=host, https_compatible=True)


async def get(address: str, target: str, *, tls: ssl.SSLContext | None = None, **request: Any) -> Answer:
    """`ask` "host:port", on a connection of its own."""
    async with await open_stream(address, tls) as stream:
        return await ask(stream, address, target, connection="close", **request)


async def ask(
    stream: trio.abc.Stream,
    address: str,
    target: str,
    *,
    method: str = "GET",
    body: bytes = b"",
    enough: Callable[[str], bool] = lambda text: False,
    **headers: str,
) -> Answer:
    """Leave the response when what has come of it is `enough`."""
    connection = h11.Connection(h11.CLIENT)
    asked = list({"host": address, **headers}.items())
    if body:
        asked.append(("content-length", str(len(body))))
    sent: list[Any] = [h11.Request(method=method, target=target, headers=asked), h11.EndOfMessage()]
    if body:
        sent.insert(1, h11.Data(data=body))
    for event in sent:
        await stream.send_all(connection.send(event) or b"")
    status, received_headers, text = 0, dict[str, str](), b""
    while not enough(text.decode()):
        received: Any = connection.next_event()
        if received is h11.NEED_DATA:
            connection.receive_data(await stream.receive_some())
        elif isinstance(received, h11.Response):
            status = received.status_code
            received_headers = {name.decode(): value.decode() for name, value in received.headers}
        elif isinstance(received, h11.Data):
            text += received.data
        elif isinstance(received, h11.EndOfMessage):
            break
        else:
            raise ConnectionError(f"{address}: {received}")
    return Answer(status, received_headers["content-type"], text.decode(), received_headers)
