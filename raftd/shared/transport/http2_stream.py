"""The messages of one stream, between the connection that carries them and the task that reads or writes."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import outcome
import trio
from google.protobuf.message import DecodeError

from raftd.shared.errors import INTERNAL, Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.flow_control import Stream
from raftd.shared.transport.interrupts import uninterrupted
from raftd.shared.transport.options import STREAM_BYTES, STREAM_MESSAGES

_Take = Callable[[list[Any]], Sequence[Any] | None]


class Carrier(Protocol):
    """The connection of a stream."""

    @property
    def unsent_bytes(self) -> int:
        """Bytes that the kernel has not taken."""

    def send_messages(self, stream: Stream, messages: Sequence[Serialized]) -> None: ...

    def taken(self, stream: Stream, size: int) -> None: ...


class StreamMessages:
    """A `raftd.shared.transport.stream.MessageStream`, from `carry` on. A unary call has no messages."""

    is_carried = False

    def __init__(self, encode: Callable[[Any], Serialized], decode: Callable[[bytes], Any]) -> None:
        self._encode, self._decode = encode, decode

    def _end(self) -> Exception:
        """Return what is raised once a direction is over; a server's end and a client's differ in it."""
        raise NotImplementedError

    # For the connection.

    def carry(self, carrier: Carrier, stream: Stream) -> None:
        self.is_carried = True
        self._carrier = carrier
        self._stream = stream
        self._arrived: list[bytes] = []
        self._arrival = trio.lowlevel.ParkingLot()
        self._room = trio.lowlevel.ParkingLot()
        self._has_ended = self._is_closed = False
        self._sent_in_a_row = 0
        self._take: _Take | None = None
        self._outcomes: list[outcome.Outcome[Sequence[Any]]] = []
        """The messages that `_take` has left to the caller of `pass_all`, or the exception that it has
        raised."""

    def arrived(self, messages: list[bytes], ended: bool) -> None:
        self._arrived += messages
        self._has_ended |= ended
        if self._take is not None and self._arrived:
            self._pass_on(self._take)
        if self._arrival and (self._take is None or self._has_ended):
            self._arrival.unpark_all()

    def has_room(self) -> None:
        if self._room:
            self._room.unpark_all()

    def over(self) -> None:
        """Nothing more comes or goes; what has arrived may still be taken."""
        self._has_ended = self._is_closed = True
        self._arrival.unpark_all()
        self._room.unpark_all()

    # For the task.

    @property
    def received_bytes(self) -> int:
        return self._stream.received_bytes

    async def receive_all(self) -> list[Any]:
        """Does not yield to other tasks when messages are waiting."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not self._arrived:
            if self._has_ended:
                raise self._end()
            await self._arrival.park()
        return decoded(self._decode, self._taken())

    async def pass_all(self, take: _Take) -> Sequence[Any]:
        await trio.lowlevel.checkpoint_if_cancelled()
        self._take = take
        try:
            # A caller that was cancelled may not have taken what was left to it.
            if self._arrived and not self._outcomes:
                self._pass_on(take)
            while not self._outcomes:
                if self._has_ended:
                    raise self._end()
                await self._arrival.park()
            return self._outcomes.pop().unwrap()
        finally:
            self._take = None

    def _pass_on(self, take: _Take) -> None:
        try:
            left = take(decoded(self._decode, self._taken()))
        except Exception as error:
            self._outcomes.append(outcome.Error(error))
        else:
            if left is None:
                return
            self._outcomes.append(outcome.Value(left))
        self._take = None
        self._arrival.unpark_all()

    def _taken(self) -> list[bytes]:
        messages, self._arrived = self._arrived, []
        self._carrier.taken(self._stream, self._stream.untaken_bytes)
        return messages

    def offer(self, message: Any) -> bool:
        return self._offer((self._encode(message),))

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
        """Yields to other tasks when there is no room, and now and then."""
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
            await self._room.park()
        self._sent_in_a_row += 1

    async def idle(self) -> None:
        """Does not yield to other tasks when the stream is idle."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not (self._is_closed or self.takes_now()):
            await self._room.park()

    def takes_now(self) -> bool:
        return not self._stream.unsent and self._carrier.unsent_bytes == 0


def decoded(decode: Callable[[Any], Any], messages: Sequence[Serialized]) -> list[Any]:
    """Return the messages as objects. Raises `Status` INTERNAL if one is malformed, as all of gRPC does."""
    try:
        return [decode(message) for message in messages]
    except DecodeError:
        raise Status(INTERNAL, "the message cannot be decoded") from None
