"""The bytes that a program holds for clients that have not taken them yet."""

from collections.abc import Iterable
from typing import Final, Protocol

import trio

PAUSE_S: Final = 0.01
"""Between two looks at what clients have to take."""


class _Connection(Protocol):
    @property
    def held_bytes(self) -> int:
        """Bytes for this client."""

    def close(self) -> None: ...


class SendBuffers:
    """Those of all servers that `raftd.shared.transport.server.grpc_server.serve` was given this object
    for."""

    def __init__(self) -> None:
        self._servers: list[Iterable[_Connection]] = []

    @property
    def connections(self) -> list[_Connection]:
        return [connection for connections in self._servers for connection in connections]

    def add(self, connections: Iterable[_Connection]) -> None:
        self._servers.append(connections)

    async def wait_below(self, size_bytes: int, deadline: float) -> None:
        """Wait until clients have no more than this to take, or until `deadline`, a time of Trio's clock.
        Nobody tells when they have taken something, because that would cost all replies."""
        while self.size_bytes() > size_bytes and trio.current_time() < deadline:  # noqa: ASYNC110
            await trio.sleep(PAUSE_S)

    def size_bytes(self) -> int:
        return sum(connection.held_bytes for connection in self.connections)
