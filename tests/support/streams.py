"""Both ends of a `MessageStream` in memory, so that logic runs without sockets under the autojump clock."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import trio

from raftd.serving.transport.local_calls import AwaitedCall
from raftd.shared.errors import Status, unexpected
from raftd.shared.transport.method import Method
from raftd.shared.transport.options import STREAM_MESSAGES
from raftd.shared.transport.stream import StreamEnded


class InMemoryStream:
    """A `MessageStream` whose other end is in the same process. Messages are passed on, not copied."""

    user = peer = ""
    ticket: Any = None
    permissions_changed: Callable[[], None] | None = None
    on_ready: Callable[[], None] | None = None

    def __init__(self, metadata: Mapping[str, str], message_limit: int) -> None:
        self.metadata: Mapping[str, str] = dict(metadata)
        self.received_bytes = 0
        """One for each message."""
        self.other: InMemoryStream
        self._message_limit = message_limit
        self._arrived: list[Any] = []
        self._arrival = trio.lowlevel.ParkingLot()
        self._room = trio.lowlevel.ParkingLot()
        self._half_closed = False
        self._over = False
        self._error: Status | None = None

    async def receive_all(self) -> list[Any]:
        await trio.lowlevel.checkpoint()
        while not self._arrived:
            if self._half_closed or self._over:
                raise self._end()
            await self._arrival.park()
        return self.take_all()

    def take_all(self) -> list[Any]:
        messages, self._arrived = self._arrived, []
        self.received_bytes += len(messages)
        self._room.unpark_all()
        return messages

    async def pass_all(self, take: Callable[[list[Any]], Sequence[Any] | None]) -> Sequence[Any]:
        while True:
            if (left := take(await self.receive_all())) is not None:
                return left

    async def send(self, message: Any) -> None:
        await trio.lowlevel.checkpoint()
        while not self.offer(message):
            await self.other._room.park()

    async def send_all(self, messages: Sequence[Any]) -> None:
        if messages:
            await self.send(messages[0])
            self.other._arrived += messages[1:]

    async def idle(self) -> None:
        await trio.lowlevel.checkpoint()

    def is_writable(self) -> bool:
        return len(self.other._arrived) < self._message_limit

    def offer(self, message: Any) -> bool:
        if self._over:
            raise self._end()
        other = self.other
        assert not other._half_closed, "message sent after close_sending()"
        if len(other._arrived) >= self._message_limit:
            return False
        other._arrived.append(message)
        other._arrival.unpark_all()
        if other.on_ready is not None:
            trio.lowlevel.current_trio_token().run_sync_soon(other.on_ready)
        return True

    def close_sending(self) -> None:
        """Nothing more will be sent from here; the other end may still send."""
        self.other._half_closed = True
        self.other._arrival.unpark_all()

    def close(self, error: Status | None = None) -> None:
        """End the stream for both ends: cleanly, or as a call that failed with `error`."""
        for end in (self, self.other):
            if not end._over:
                end._over, end._error = True, error
                end._arrival.unpark_all()
                end._room.unpark_all()

    def fail(self, error: Exception) -> None:
        self.close(self.status_of(error))

    def status_of(self, error: Exception) -> Status:
        return error if isinstance(error, Status) else unexpected(error)

    def _end(self) -> Exception:
        error = self._error
        return StreamEnded() if error is None else error.copy()


def in_memory_pair(
    metadata: Mapping[str, str] | None = None, *, message_limit: int = STREAM_MESSAGES
) -> tuple[InMemoryStream, InMemoryStream]:
    """The two ends of one stream: first the one that opened it (with `metadata`), then the one that answers.

    `message_limit` bounds what may wait in each direction.
    """
    opener, answerer = InMemoryStream({}, message_limit), InMemoryStream(metadata or {}, message_limit)
    opener.other, answerer.other = answerer, opener
    return opener, answerer


def admit(stream, admission, peer="ipv4:127.0.0.1:1"):
    """Account for a served stream as the client port does, on a connection of its own."""
    connection = SimpleNamespace(peer=peer, identity=None, drop_stalled=lambda stall_s, status: False)
    call = AwaitedCall(replace(Method.unknown("/stream"), is_long=True), lambda request, call: None, (), peer)
    admission.open(connection).admit(call)
    stream.ticket = call.ticket
    return stream


def limit_unsent(monkeypatch, size_bytes):
    """Shrink the budget for replies that clients have not read."""
    monkeypatch.setattr("raftd.serving.admission.unsent.BUFFER_BYTES", size_bytes)
    monkeypatch.setattr("raftd.serving.admission.unsent.RELIEVED_BYTES", size_bytes // 2)
