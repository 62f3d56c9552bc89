"""Counts a server's calls by method and outcome, and its clients' bytes: plain numbers, because each call
passes here. `raftd.shared.process.metrics` makes etcd's metrics of them."""

from collections.abc import Iterator
from typing import Protocol

from raftd.shared.errors import CODE_NAMES
from raftd.shared.transport.service import Method


class MethodCalls:
    """The calls of one method: those that have begun, and those that have ended by the code of their
    status."""

    __slots__ = ("ended", "started")

    def __init__(self) -> None:
        self.started = 0
        self.ended = [0] * len(CODE_NAMES)


class Counted(Protocol):
    """An open connection."""

    @property
    def received_bytes(self) -> int: ...

    @property
    def sent_bytes(self) -> int: ...


class Traffic:
    """One for each server. What a connection has carried is added when it ends."""

    def __init__(self) -> None:
        self._calls: dict[str, tuple[Method, MethodCalls]] = {}
        self._open: set[Counted] = set()
        self._received_bytes = self._sent_bytes = 0

    def calls_of(self, method: Method) -> MethodCalls:
        _, calls = self._calls.setdefault(method.path, (method, MethodCalls()))
        return calls

    def methods(self) -> Iterator[tuple[Method, MethodCalls]]:
        yield from self._calls.values()

    def opened(self, connection: Counted) -> None:
        self._open.add(connection)

    def closed(self, connection: Counted) -> None:
        """Idempotent."""
        if connection in self._open:
            self._open.discard(connection)
            self._received_bytes += connection.received_bytes
            self._sent_bytes += connection.sent_bytes

    @property
    def received_bytes(self) -> int:
        """All that clients of gRPC have sent, with what HTTP/2 adds."""
        return self._received_bytes + sum(it.received_bytes for it in self._open)

    @property
    def sent_bytes(self) -> int:
        """All that they were sent."""
        return self._sent_bytes + sum(it.sent_bytes for it in self._open)
