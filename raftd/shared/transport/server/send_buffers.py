"""Accounts for the bytes that a process has buffered for slow clients."""

from collections.abc import Iterable
from typing import Final, Protocol

import trio

PAUSE_S: Final = 0.01
"""The polling interval."""


class _Connection(Protocol):
    @property
    def held_bytes(self) -> int:
        """The bytes buffered for this client."""

    def close(self) -> None: ...


class SendBuffers:
    """The send buffers of all servers to which this object was passed
    (`raftd.shared.transport.server.grpc_server.serve`)."""

    def __init__(self) -> None:
        self._servers: list[Iterable[_Connection]] = []

    @property
    def connections(self) -> list[_Connection]:
        return [connection for connections in self._servers for connection in connections]

    def add(self, connections: Iterable[_Connection]) -> None:
        self._servers.append(connections)

    async def wait_below(self, size_bytes: int, deadline: float) -> None:
        """Wait until at most `size_bytes` are buffered, or until `deadline` on Trio's clock. This polls,
        because a notification would add a cost to every reply."""
        while self.size_bytes() > size_bytes and trio.current_time() < deadline:  # noqa: ASYNC110
            await trio.sleep(PAUSE_S)

    def size_bytes(self) -> int:
        return sum(connection.held_bytes for connection in self.connections)
