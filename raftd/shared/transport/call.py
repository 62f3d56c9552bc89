"""A call as its two ends see it: what a server's handler is given, and what a client's stream is.

The connections (`served_connection.py`, `client_connection.py`) carry the messages and take the status.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

import trio
from google.protobuf.message import DecodeError

from raftd.shared.errors import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    INTERNAL,
    Status,
    status_for,
    without_groups,
)
from raftd.shared.http2.parts import Serialized
from raftd.shared.transport.service import Handler, Method, Start
from raftd.shared.transport.stream import Messages, StreamClosed, StreamEnded
from raftd.shared.transport.tls.identity import Identity

Metadata = tuple[tuple[str, str | bytes], ...]
LogFailure = Callable[[str, BaseException], None]
"""Called with a method's path and the unexpected exception of its handler."""

OUTCOME_TRAILER: Final = "outcome"
"""Trailer that carries `Status.outcome`."""

NOT_CONNECTED_TEXT: Final = "failed to connect to all addresses"
NOT_RESOLVED_TEXT: Final = "errors resolving "
NOT_SENT_TEXTS: Final = (NOT_CONNECTED_TEXT, NOT_RESOLVED_TEXT)
"""The beginnings of the texts with which grpc itself fails a call, UNAVAILABLE, before it has sent
anything."""

METADATA_REMEMBERED: Final = 1024
"""A client sends the same metadata again and again."""
_NEVER: Final = float("inf")
_NO_METADATA: Final[Mapping[str, str]] = {}


class EndOfRequests(StreamEnded):
    """The end of the requests of one particular call, so that a handler may let it pass."""

    def __init__(self, call: "Call") -> None:
        super().__init__()
        self.call = call


class CodedStream:
    """A `MessageStream` on `messages`, which hold its bytes; set by whoever carries them, but not for a unary
    call."""

    messages: Messages

    def __init__(self, encode: Callable[[Any], Serialized], decode: Callable[[bytes], Any]) -> None:
        self._encode, self._decode = encode, decode

    @property
    def received_bytes(self) -> int:
        """See `MessageStream`."""
        return self.messages.received_bytes

    async def receive_all(self) -> list[Any]:
        """See `MessageStream`."""
        try:
            messages = await self.messages.receive_all()
        except StreamClosed:
            raise self._end() from None
        return decoded(self._decode, messages)

    async def pass_all(self, take: Callable[[list[Any]], Sequence[Any] | None]) -> Sequence[Any]:
        """See `MessageStream`."""
        try:
            return await self.messages.pass_all(lambda messages: take(decoded(self._decode, messages)))
        except StreamClosed:
            raise self._end() from None

    async def send(self, message: Any) -> None:
        """See `MessageStream`."""
        try:
            await self.messages.send(self._encode(message))
        except StreamClosed:
            raise self._end() from None

    async def send_all(self, messages: Sequence[Any]) -> None:
        """See `MessageStream`."""
        try:
            await self.messages.send_all([self._encode(message) for message in messages])
        except StreamClosed:
            raise self._end() from None

    async def idle(self) -> None:
        """See `MessageStream`."""
        await self.messages.idle()

    def takes_now(self) -> bool:
        """See `MessageStream`."""
        return self.messages.takes_now()

    def offer(self, message: Any) -> bool:
        """See `MessageStream`."""
        try:
            return self.messages.offer(self._encode(message))
        except StreamClosed:
            raise self._end() from None

    def _end(self) -> Exception:
        raise NotImplementedError


class Call(CodedStream):
    """A call that a handler serves, and its stream of messages where it has one.

    `deadline` is on Trio's clock (inf when the client gave none); when it passes, or the client leaves, or
    the server stops, the handler is cancelled. `peer` is the client's address ("ipv4:127.0.0.1:1234").
    `identity` is for whom the call is, verified; None without TLS. `certificate` is the other side's, in PEM.
    """

    # Class attributes are defaults: most calls need few of them, and each that is set takes its time.
    identity: Identity | None = None
    user: str = ""
    """Who has signed in, where authentication is enabled."""
    is_root = False
    """True if everything is allowed, where that matters to the handler."""
    rights_changed: Callable[[], None] | None = None
    """Called when the user of a stream may have other rights now."""
    certificate: bytes = b""
    deadline: float = _NEVER
    status: Status | None = None
    withdraw: Callable[[], None] | None = None
    """Set by a `Start` that has taken the call: called when the answer is not wanted any more."""
    at_end: Callable[[], None] | None = None
    """Called when the call has ended in any way."""
    _metadata: Mapping[str, str] | None = None
    _scope: trio.CancelScope | None = None
    _ended_by: Status | None = None
    _settle: Callable[[], None] | None = None
    _run_handler: Callable[[], None] | None = None
    _log_failure: LogFailure | None = None

    def __init__(self, method: Method, metadata: Metadata, remaining_s: float | None, peer: str) -> None:
        self._encode, self._decode = method.encode_reply, method.decode_request
        self.method = method
        self.peer = peer
        self.reply: Serialized | None = None
        self._remaining_s = remaining_s
        self._received_metadata = metadata

    @property
    def metadata(self) -> Mapping[str, str]:
        """The client's metadata. Of repeated keys the first counts; binary ones (`-bin`) are left out."""
        if self._metadata is None:
            self._metadata = text_metadata(self._received_metadata)
        return self._metadata

    def start_clock(self) -> None:
        """Put the deadline on Trio's clock. Idempotent."""
        if self._remaining_s is not None:
            self.deadline = trio.current_time() + self._remaining_s
            self._remaining_s = None

    def end(self, status: Status) -> None:
        """Cancel the handler; the call ends with `status`. Nothing happens if it has ended already."""
        if self._ended_by is not None:
            return
        self._ended_by = status
        if self._scope is not None:
            self._scope.cancel()
        elif self._settle is not None:
            if self.withdraw is not None:
                try:
                    self.withdraw()
                except Exception as error:
                    self.status_of(error)
            self.finish(status)

    def fail(self, error: Exception) -> None:
        """See `ServedStream`. For a unary call likewise."""
        self.end(self.status_of(error))

    def status_of(self, error: Exception) -> Status:
        """See `ServedStream`."""
        return status_for(error, self._log)

    def _log(self, error: Exception) -> None:
        if self._log_failure is not None:
            self._log_failure(self.method.path, error)

    def start(
        self,
        start: Start,
        request: bytes,
        settle: Callable[[], None],
        run_handler: Callable[[], None],
        log_failure: LogFailure,
    ) -> bool:
        """Have `start` take the call, without a task, and say whether it did.

        `settle` is called at the call's end, `run_handler` when it needs a task after all.
        """
        self._settle, self._run_handler, self._log_failure = settle, run_handler, log_failure
        try:
            if start(self._decode(request), self):
                return True
        except Exception as error:
            self.fail(error)
            return True
        self._settle = self._run_handler = None
        return False

    @property
    def has_no_task(self) -> bool:
        """True while a `Start` answers the call."""
        return self._settle is not None

    def wait_for_messages(self, settle: Callable[[], None], run_handler: Callable[[], None]) -> None:
        """Have a stream's messages answered by `start_message`; the functions are as for `start`."""
        self._settle, self._run_handler = settle, run_handler

    def start_message(
        self, start: Start, messages: list[bytes], ended: bool, log_failure: LogFailure
    ) -> None:
        """Have `start` take the only message that waits, or run the handler."""
        self._log_failure = log_failure
        if self.withdraw is not None:
            self.withdraw()
        elif len(messages) == 1 and not ended:
            try:
                [message] = decoded(self._decode, messages)
                if start(message, self):
                    return
            except Exception as error:
                self.fail(error)
                return
        self.run_handler()

    def answer_message(self, reply: Any) -> None:
        """Reply to the message that a `Start` took. Ignored when the call has ended meanwhile."""
        if self._settle is None:
            return
        self.withdraw = None
        if self.messages.offer(self._encode(reply)):
            self.messages.drop_arrived()
        else:
            self.run_handler()

    def finish(self, answer: Any) -> None:
        """The reply, or a `Status`, of a call that a `Start` took. Ignored when the call has ended
        meanwhile."""
        if self._settle is None:
            return
        settle, self._settle = self._settle, None
        # They name this call, which would stay until a garbage collection.
        self._run_handler = self.withdraw = None
        if isinstance(answer, Status):
            self.status = answer
        else:
            try:
                self.reply = self._encode(answer)
            except Exception as error:
                self.status = self.status_of(error)
        settle()

    def run_handler(self) -> None:
        """Have a call that a `Start` took answered by its handler after all."""
        if self._settle is not None and self._run_handler is not None:
            self._settle = self.withdraw = None
            self._run_handler()

    async def answer(self, handler: Handler, request: bytes | None, log_failure: LogFailure) -> None:
        """Run `handler` to its end and leave its result in `reply` or `status`. Never raises an Exception.

        The call's own scope is shielded: a server that is cancelled decides itself when its calls end.
        """
        self.status = Status(INTERNAL, "the handler ended abnormally")
        self._log_failure = log_failure
        self._scope = trio.CancelScope(deadline=self.deadline, shield=True)
        if self._ended_by is not None:
            self._scope.cancel()
        try:
            with self._scope:
                arguments = () if request is None else decoded(self._decode, [request])
                result = await handler(*arguments, self)
                if not self.method.server_streaming:
                    self.reply = self._encode(result)
            self.status = self._why_cancelled() if self._scope.cancelled_caught else None
        except Exception as error:
            self.status = self._final_status(error)

    def _final_status(self, error: Exception) -> Status | None:
        error = without_groups(error)
        if isinstance(error, EndOfRequests) and error.call is self and self.method.server_streaming:
            return None
        return self.status_of(error)

    def _why_cancelled(self) -> Status:
        if self._ended_by is not None:
            return self._ended_by
        # Remaining time arrives rounded up, but our clock may still fire just before grpc's.
        if trio.current_time() >= self.deadline:
            return Status(DEADLINE_EXCEEDED, "context deadline exceeded")
        return Status(CANCELLED, "the call was cancelled")

    def _end(self) -> Exception:
        return EndOfRequests(self)


class Stream(CodedStream):
    """The client's end of a streaming call; `Channel.stream` yields it."""

    metadata: Mapping[str, str] = _NO_METADATA

    def __init__(self, method: Method) -> None:
        super().__init__(method.encode_request, method.decode_reply)
        self.trailing_metadata: Mapping[str, str] = {}
        self._over = False
        self._error: Status | None = None

    def close_sending(self) -> None:
        """Nothing more will be sent; what waits still goes out, and the server may go on answering."""
        self.messages.close_sending()

    def finish(self, error: Status | None, trailing_metadata: Mapping[str, str]) -> None:
        """The call is over; called by who carries it."""
        self._over, self._error, self.trailing_metadata = True, error, trailing_metadata
        self.messages.close()

    def _end(self) -> Exception:
        assert self._over, "message sent after close_sending()"
        error = self._error
        return StreamEnded() if error is None else Status(error.code, error.text, error.outcome)


def decoded(decode: Callable[[Any], Any], messages: Sequence[Serialized]) -> list[Any]:
    """The messages as objects. Raises `Status` INTERNAL if one is malformed, as all of gRPC does."""
    try:
        return [decode(message) for message in messages]
    except DecodeError:
        raise Status(INTERNAL, "the message cannot be decoded") from None


@lru_cache(maxsize=METADATA_REMEMBERED)
def text_metadata(metadata: Metadata) -> Mapping[str, str]:
    """Metadata as a mapping: the first of repeated keys, none of the binary ones."""
    return {key: value for key, value in reversed(metadata) if isinstance(value, str)}
