"""The interface between proxyd's logic and the transport: how to dial a node, and what a connection offers.

In production, `Dial` opens a new, isolated channel; in tests it connects to fake nodes over in-memory
streams.
"""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, Protocol

from google.protobuf.descriptor import MethodDescriptor

from raftd.shared.discovery.server_check import ExpectedServer
from raftd.shared.pb import rpc_pb2, table_pb2
from raftd.shared.settings.unix_urls import socket_path
from raftd.shared.transport.client.channel import ConnectionCheck
from raftd.shared.transport.stream import MessageStream

WATCH_TABLE: Final = table_pb2.DESCRIPTOR.services_by_name["LeaderTable"].methods_by_name["Watch"]
WATCH: Final = rpc_pb2.DESCRIPTOR.services_by_name["Watch"].methods_by_name["Watch"]


class Channel(Protocol):
    """A connection to one node."""

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
        raw: bool = False,
        as_chunks: bool = False,
    ) -> Any:
        """Make one call. With `as_chunks`, a large reply to a raw call is returned as `Chunks`. Raises
        Status."""

    async def check_connections(self, check: ConnectionCheck) -> None:
        """Send calls only on connections that have passed `check`. Raises Status if the present one fails."""

    async def ping(self) -> None:
        """Wait for one round trip. Raises Status."""

    def stream(
        self,
        method: MethodDescriptor,
        request: Any = None,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> AbstractAsyncContextManager[MessageStream]:
        """Open a stream that is closed with the context. Errors may be raised on entry or by the stream."""


Dial = Callable[[str], AbstractAsyncContextManager[Channel]]
"""Opens a new connection to an address ("host:port")."""


@asynccontextmanager
async def checked(
    dialled: AbstractAsyncContextManager[Channel], expected: ExpectedServer
) -> AsyncIterator[Channel]:
    """Open a channel that sends nothing to any other server. It raises `WrongServer` instead, on entry or
    from its calls."""
    async with dialled as channel:
        await channel.check_connections(expected.check)
        yield channel


def address_of_url(url: str) -> str:
    """Convert an advertised "http://host:port" to the "host:port" that is dialed."""
    _, separator, rest = url.partition("://")
    return (rest if separator and not socket_path(url) else url).rstrip("/")
