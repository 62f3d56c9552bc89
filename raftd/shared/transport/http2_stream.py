"""The message queues of one stream, between its connection and the task that reads or writes it."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import outcome
import trio
from google.protobuf.message import DecodeError

from raftd.shared.errors import INTERNAL, Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.flow_control import Stream
from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX
from raftd.shared.tasks.interrupts import uninterrupted
from raftd.shared.tasks.polling import Poller
from raftd.shared.tasks.waiters import Waiters
from raftd.shared.transport.options import STREAM_BYTES, STREAM_MESSAGES

_Take = Callable[[list[Any]], Sequence[Any] | None]


class Carrier(Protocol):
    """The connection that carries a stream."""

    @property
    def unsent_bytes(self) -> int:
        """The bytes not yet written to the kernel."""

    @property
    def read_bytes(self) -> int:
        """The bytes read from the kernel so far."""

    def send_messages(self, stream: Stream, messages: Sequence[Serialized]) -> None: ...

    def on_taken(self, stream: Stream, size: int) -> None: ...


class StreamMessages:
    """Implements `raftd.shared.transport.stream.MessageStream` once `carry` has been called. A unary call is
    never carried."""

    is_carried = False
    on_ready: Callable[[], None] | None = None
    """For a stream that is served without a task: called when there may be something to `take_all`, or room
    to `offer`."""

    def __init__(self, encode: Callable[[Any], Serialized], decode: Callable[[bytes], Any]) -> None:
        self._encode, self._decode = encode, decode

    def _end(self) -> Exception:
        """Return the exception to raise once a direction has ended. It differs between server and client."""
        raise NotImplementedError

    # Called by the connection.

    def carry(self, carrier: Carrier, stream: Stream) -> None:
        self.is_carried = True
        self._carrier = carrier
        self._stream = stream
        self._arrived: list[bytes] = []
        self._arrival = Waiters()
        self._writable = Waiters()
        self._has_ended = self._is_closed = False
        self._sent_in_a_row = 0
        self._consumer: _Take | None = None
        self._outcomes: list[outcome.Outcome[Sequence[Any]]] = []
        """The result of `_consumer` for the caller of `pass_all`: leftover messages, or an exception."""

    def on_messages(self, messages: list[bytes], ended: bool) -> None:
        self._arrived += messages
        self._has_ended |= ended
        if self._consumer is not None and self._arrived:
            if len(self._arrived[-1]) <= LARGE_MESSAGE_BYTES_MAX:
                self._pass_on(self._consumer)
            else:  # the message has just been copied, and decoding it now too would block the event loop
                Poller.get().call_later(self._pass_on_waiting)
        if self._consumer is None or self._has_ended:
            self._arrival.unpark_all()
        if self.on_ready is not None:
            self.on_ready()

    def _pass_on_waiting(self) -> None:
        if self._consumer is not None and self._arrived:
            self._pass_on(self._consumer)

    def on_writable(self) -> None:
        self._writable.unpark_all()
        if self.on_ready is not None:
            self.on_ready()

    def on_closed(self) -> None:
        """Close both directions. Messages that have already arrived can still be read."""
        self._has_ended = self._is_closed = True
        self._arrival.unpark_all()
        self._writable.unpark_all()

    # Called by the task, or by `on_ready`.

    @property
    def received_bytes(self) -> int:
        return self._stream.received_bytes

    @property
    def connection_bytes(self) -> int:
        """The bytes that have arrived on the stream's connection. Unlike `received_bytes`, this grows with
        each packet, and not only with each frame of up to 64 KiB."""
        return self._carrier.read_bytes

    async def receive_all(self) -> list[Any]:
        """Does not yield to other tasks when messages are waiting."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not self._arrived:
            if self._has_ended:
                raise self._end()
            await self._arrival.park()
        return self.take_all()

    def take_all(self) -> list[Any]:
        """Return the messages that have arrived, if any, without waiting."""
        return decoded(self._decode, self._take_arrived()) if self._arrived else []

    @property
    def has_ended(self) -> bool:
        """True if no further message will arrive."""
        return self._has_ended

    async def pass_all(self, take: _Take) -> Sequence[Any]:
        await trio.lowlevel.checkpoint_if_cancelled()
        self._consumer = take
        try:
            # A cancelled caller may have left a result behind.
            if self._arrived and not self._outcomes:
                self._pass_on(take)
            while not self._outcomes:
                if not self._has_ended:
                    await self._arrival.park()
                elif self._arrived:
                    self._pass_on(take)
                else:
                    raise self._end()
            return self._outcomes.pop().unwrap()
        finally:
            self._consumer = None

    def _pass_on(self, take: _Take) -> None:
        try:
            leftover = take(decoded(self._decode, self._take_arrived()))
        except Exception as error:
            self._outcomes.append(outcome.Error(error))
        else:
            if leftover is None:
                return
            self._outcomes.append(outcome.Value(leftover))
        self._consumer = None
        self._arrival.unpark_all()

    def _take_arrived(self) -> list[bytes]:
        messages, self._arrived = self._arrived, []
        self._carrier.on_taken(self._stream, self._stream.untaken_bytes)
        return messages

    def offer(self, message: Any) -> bool:
        return self._offer((self._encode(message),))

    def offer_all(self, messages: Sequence[Any]) -> bool:
        """Like `offer`. All are queued if one fits."""
        return self._offer([self._encode(message) for message in messages])

    @uninterrupted
    def _offer(self, messages: Sequence[Serialized]) -> bool:
        if self._is_closed:
            raise self._end()
        stream = self._stream
        if (
            stream.unsent_bytes >= STREAM_BYTES
            or len(stream.unsent) >= STREAM_MESSAGES
            or self._carrier.unsent_bytes >= STREAM_BYTES
        ):
            return False
        self._carrier.send_messages(stream, messages)
        return True

    async def send(self, message: Any) -> None:
        """Yields to other tasks when the queue is full, and periodically."""
        await self.send_all((message,))

    async def send_all(self, messages: Sequence[Any]) -> None:
        """Yields as `send` does."""
        encoded = [self._encode(message) for message in messages]
        if self._sent_in_a_row < STREAM_MESSAGES:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            self._sent_in_a_row = 0
            await trio.lowlevel.checkpoint()
        while not self._offer(encoded):
            self._sent_in_a_row = 0
            await self._writable.park()
        self._sent_in_a_row += 1

    async def idle(self) -> None:
        """Does not yield to other tasks when the stream is idle."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not (self._is_closed or self.is_writable()):
            await self._writable.park()

    def is_writable(self) -> bool:
        return not self._stream.unsent and self._carrier.unsent_bytes == 0


def decoded(decode: Callable[[Any], Any], messages: Sequence[Serialized]) -> list[Any]:
    """Decode the messages. Raises `Status` INTERNAL if one is malformed, like every gRPC implementation."""
    try:
        return [decode(message) for message in messages]
    except DecodeError:
        raise Status(INTERNAL, "the message cannot be decoded") from None
