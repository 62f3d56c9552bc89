"""Counts a server's calls by method and status code, their durations, and its clients' bytes. These are plain
numbers, because every call updates them; `raftd.serving.process.metrics` turns them into etcd's metrics."""

from collections.abc import Iterator
from typing import NamedTuple, Protocol

from raftd.shared.errors import CODE_NAMES, OK
from raftd.shared.histogram import CALL_BOUNDS_S, Histogram
from raftd.shared.transport.call import Start
from raftd.shared.transport.method import Method


class MethodCalls:
    """The calls of one method: the number started, the number ended by status code, and their messages."""

    __slots__ = ("ended", "received", "sent", "started")

    def __init__(self) -> None:
        self.started = self.received = self.sent = 0
        self.ended = [0] * len(CODE_NAMES)

    def add(self, code: int, count: int) -> None:
        """Count operations of a session stream that have ended with `code`, as that many unary calls."""
        self.started += count
        self.received += count
        self.ended[code] += count
        if code == OK:
            self.sent += count


class Route(NamedTuple):
    """A method, its implementation and its counters."""

    method: Method
    start: Start
    calls: MethodCalls


class Counted(Protocol):
    """An open connection."""

    @property
    def received_bytes(self) -> int: ...

    @property
    def sent_bytes(self) -> int: ...


class Traffic:
    """The counters of one server. A connection's bytes are added to the totals when it closes."""

    def __init__(self) -> None:
        self._calls: dict[str, tuple[Method, MethodCalls]] = {}
        self._open: set[Counted] = set()
        self._received_bytes = self._sent_bytes = 0
        self.unary_versions: dict[str, int] = {}
        """The calls started by clients that report an API version, by that version."""
        self.stream_versions: dict[str, int] = {}
        self.read_durations = Histogram(CALL_BOUNDS_S)
        self.write_durations = Histogram(CALL_BOUNDS_S)
        """The time from the arrival of each successful read or write of keys to its result."""

    def count_version(self, method: Method, version: str) -> None:
        counts = self.stream_versions if method.is_stream else self.unary_versions
        counts[version] = counts.get(version, 0) + 1

    def calls_of(self, method: Method) -> MethodCalls:
        if method.path not in self._calls:
            self._calls[method.path] = method, MethodCalls()
        _, calls = self._calls[method.path]
        return calls

    def methods(self) -> Iterator[tuple[Method, MethodCalls]]:
        yield from self._calls.values()

    def count_messages(self, *, received_bytes: int = 0, sent_bytes: int = 0) -> None:
        """Count messages that belong to no gRPC connection: those of JSON clients, in protobuf's encoding."""
        self._received_bytes += received_bytes
        self._sent_bytes += sent_bytes

    def on_opened(self, connection: Counted) -> None:
        self._open.add(connection)

    def on_closed(self, connection: Counted) -> None:
        """Add a closed connection's bytes to the totals. Idempotent."""
        if connection in self._open:
            self._open.discard(connection)
            self._received_bytes += connection.received_bytes
            self._sent_bytes += connection.sent_bytes

    @property
    def received_bytes(self) -> int:
        """The total received from clients, including the HTTP/2 framing of gRPC."""
        return self._received_bytes + sum(connection.received_bytes for connection in self._open)

    @property
    def sent_bytes(self) -> int:
        """The total sent to clients."""
        return self._sent_bytes + sum(connection.sent_bytes for connection in self._open)
