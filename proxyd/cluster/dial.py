"""The seam between proxyd's logic and the transport: how a node is reached, and what a connection to it
offers.

In production `Dial` opens a new, isolated channel; in tests it leads to fake nodes on in-memory streams.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Protocol

from google.protobuf.descriptor import MethodDescriptor

from raftd.shared.pb import rpc_pb2, table_pb2
from raftd.shared.transport.stream import MessageStream

WATCH_TABLE: Final = table_pb2.DESCRIPTOR.services_by_name["LeaderTable"].methods_by_name["Watch"]
WATCH: Final = rpc_pb2.DESCRIPTOR.services_by_name["Watch"].methods_by_name["Watch"]

PROXY_METADATA: Final = "raftd-proxy"
"""Metadata of a proxyd's LeaderTable.Watch: the random id of the process that watches, against loops (hazard
88)."""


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
        keeps_parts: bool = False,
    ) -> Any:
        """Make one call. With `keeps_parts` a large reply to a raw one comes as `Chunks`. Raises Status."""

    def stream(
        self,
        method: MethodDescriptor,
        request: Any = None,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> AbstractAsyncContextManager[MessageStream]:
        """Open a stream that ends with the context. Failures may come from entering it or from the stream."""


Dial = Callable[[str], AbstractAsyncContextManager[Channel]]
"""Opens a new connection to an address ("host:port")."""


def address_of_url(url: str) -> str:
    """Turn "http://host:port", as the members advertise it, into "host:port", as it is dialled."""
    _, separator, rest = url.partition("://")
    return (rest if separator else url).rstrip("/")
