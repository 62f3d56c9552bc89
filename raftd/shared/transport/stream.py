"""A two-way stream of messages as node, proxy and client see it.

The real streams are a server's `Call` and a client's `DialedStream`; tests have a pair in memory.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, cast

from raftd.shared.errors import Status

_P = ParamSpec("_P")


class StreamEnded(Exception):
    """The other side has ended the stream without an error, or seems to have.

    A cancelled or expired call may look the same (grpc reports the end of requests first), so this proves
    nothing: whatever must be complete carries its own end mark.
    """


class MessageStream(Protocol):
    """One end of a two-way stream. Any number of tasks may send; one task at a time receives."""

    @property
    def metadata(self) -> Mapping[str, str]:
        """The metadata that the other side sent when it opened the stream; empty on the side that opened
        it."""

    @property
    def received_bytes(self) -> int:
        """Bytes received so far, also of incomplete messages: they show that the other side lives."""

    async def receive_all(self) -> list[Any]:
        """Return all messages that have arrived, in order, at least one; wait for the first.

        Raises `StreamEnded` or, if the call failed, `Status`; in both cases after all messages that had
        arrived before were returned.
        """

    async def pass_all(self, take: Callable[[list[Any]], Sequence[Any] | None]) -> Sequence[Any]:
        """Call `take` with all messages that have arrived, again and again, until it returns a sequence:
        messages that it leaves to the caller, perhaps none. Return these.

        No task is woken for the others, so `take` must not wait. Raises what it raises, and the same as
        `receive_all`.
        """

    async def send(self, message: Any) -> None:
        """Queue `message`, waiting while the queue is full.

        Raises `StreamEnded` or `Status` once the call is over.
        """

    async def send_all(self, messages: Sequence[Any]) -> None:
        """Queue several messages at little more than the cost of one.

        Waits and raises as `send` does. All are queued as soon as there is room for one; none if this is
        cancelled.
        """

    async def idle(self) -> None:
        """Wait until nothing is queued and the last message is with the network, or the call is over.

        A sender with more to say than fits the network can gather it meanwhile, and send it in one message.
        """

    def takes_now(self) -> bool:
        """True if a message would be sent at once, because nothing is queued. Then `offer` takes one."""

    def offer(self, message: Any) -> bool:
        """Queue `message` if there is room, and return True if there was; never waits. Raises the same as
        `send`."""


class ServedStream(MessageStream, Protocol):
    """The server's end of a stream. `user` and `rights_changed` are those of `Call`."""

    user: str
    rights_changed: Callable[[], None] | None

    def fail(self, error: Exception) -> None:
        """End the call with `status_of(error)`."""

    def status_of(self, error: Exception) -> Status:
        """Return what the client is told of an error: a `Status` as it is, anything else as INTERNAL. That is
        logged with the method."""


class Serving(Protocol):
    """An object that serves one client's stream."""

    _stream: ServedStream


_S = TypeVar("_S", bound=Serving)
_Done = TypeVar("_Done", bound=int | None)


def ends_its_call(
    method: Callable[Concatenate[_S, _P], _Done],
) -> Callable[Concatenate[_S, _P], _Done]:
    """For a method that tasks call which serve many clients: what it raises ends the call of its own client,
    and nothing else. It then returns False."""

    @wraps(method)
    def guarded(serving: _S, /, *args: _P.args, **kwargs: _P.kwargs) -> _Done:
        try:
            return method(serving, *args, **kwargs)
        except Exception as error:
            serving._stream.fail(error)
            return cast(_Done, False)

    return guarded
