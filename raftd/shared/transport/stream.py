"""The interface of a bidirectional message stream, shared by node, proxy and client.

The real implementations are a server's `Call` and a client's `DialedStream`; tests use an in-memory pair.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from typing import Any, Concatenate, Protocol, cast

from raftd.shared.errors import Status


class StreamEnded(Exception):
    """The other side has ended the stream, apparently without an error.

    A cancelled or expired call can look the same (gRPC reports the end of requests first). So this does not
    prove completeness: anything that must be complete needs its own end marker.
    """


class MessageStream(Protocol):
    """One end of a two-way stream. Any number of tasks may send; one task at a time receives."""

    @property
    def metadata(self) -> Mapping[str, str]:
        """The metadata that the other side sent when it opened the stream; empty on the side that opened
        it."""

    @property
    def received_bytes(self) -> int:
        """The bytes received so far, including incomplete messages, which show that the other side is
        alive."""

    async def receive_all(self) -> list[Any]:
        """Wait for at least one message, and return all that have arrived, in order.

        Raises `StreamEnded`, or `Status` if the call failed, but only after all earlier messages have been
        returned.
        """

    async def pass_all(self, take: Callable[[list[Any]], Sequence[Any] | None]) -> Sequence[Any]:
        """Call `take` with each batch of arriving messages, until it returns a sequence (possibly empty) of
        messages that it leaves to the caller. Return that sequence.

        `take` runs without waking a task, so it must not block. Raises whatever it raises, and the same as
        `receive_all`.
        """

    async def send(self, message: Any) -> None:
        """Queue `message`, waiting while the queue is full.

        Raises `StreamEnded` or `Status` once the call is over.
        """

    async def send_all(self, messages: Sequence[Any]) -> None:
        """Queue several messages at little more than the cost of one.

        Waits and raises like `send`. All are queued as soon as one fits; none if this is cancelled.
        """

    async def idle(self) -> None:
        """Wait until everything queued has been handed to the network, or the call is over.

        A sender that outpaces the network can batch its data meanwhile, and send it in one message.
        """

    def is_writable(self) -> bool:
        """True if nothing is queued, so that `offer` would succeed and the message be sent at once."""

    def offer(self, message: Any) -> bool:
        """Queue `message` without waiting. Return False if the queue is full. Raises the same as `send`."""


class ServedStream(MessageStream, Protocol):
    """The server's end of a stream. For the attributes, see `Call`."""

    peer: str
    user: str
    ticket: object
    permissions_changed: Callable[[], None] | None
    on_ready: Callable[[], None] | None

    def take_all(self) -> list[Any]:
        """Return the messages that have arrived, if any, without waiting."""

    def fail(self, error: Exception) -> None:
        """End the call with `status_of(error)`."""

    def status_of(self, error: Exception) -> Status:
        """Return the status to send for an error: a `Status` unchanged, anything else as INTERNAL, which is
        also logged."""


class Serving(Protocol):
    """An object that serves one client's stream."""

    _stream: ServedStream


def ends_its_call[Done: int | None, S: Serving, **P](
    method: Callable[Concatenate[S, P], Done],
) -> Callable[Concatenate[S, P], Done]:
    """Decorate a method that is called from tasks shared by many clients, so that an exception fails only
    this client's call. The method then returns False."""

    @wraps(method)
    def guarded(serving: S, /, *args: P.args, **kwargs: P.kwargs) -> Done:
        try:
            return method(serving, *args, **kwargs)
        except Exception as error:
            serving._stream.fail(error)
            return cast(Done, False)

    return guarded
