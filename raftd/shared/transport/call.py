"""A call as a server's handler is given it. Its connection carries the messages and takes the status."""

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final

import trio

from raftd.shared.errors import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    INTERNAL,
    Status,
    status_for,
    without_groups,
)
from raftd.shared.http2.chunks import Serialized
from raftd.shared.transport.http2_stream import StreamMessages, decoded
from raftd.shared.transport.service import Handler, Method, Start
from raftd.shared.transport.stream import StreamEnded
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


class EndOfRequests(StreamEnded):
    """The end of the requests of one particular call, so that a handler may let it pass."""

    def __init__(self, call: "Call") -> None:
        super().__init__()
        self.call = call


class Call(StreamMessages):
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
    log_failure: LogFailure | None = None
    has_no_task = False
    """True while a `Start` answers the call."""
    _metadata: Mapping[str, str] | None = None
    _scope: trio.CancelScope | None = None
    _ended_by: Status | None = None

    def __init__(self, method: Method, metadata: Metadata, remaining_s: float | None, peer: str) -> None:
        super().__init__(method.encode_reply, method.decode_request)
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
        elif self.has_no_task:
            if self.withdraw is not None:
                try:
                    self.withdraw()
                except Exception as error:
                    self.status_of(error)
            self.finish(status)

    def takes_now(self) -> bool:
        """False once the call has been ended: results that others produce meanwhile must not precede its
        status."""
        return self._ended_by is None and super().takes_now()

    def fail(self, error: Exception) -> None:
        """See `ServedStream`. For a unary call likewise."""
        self.end(self.status_of(error))

    def status_of(self, error: Exception) -> Status:
        """See `ServedStream`."""
        return status_for(error, self._log)

    def _log(self, error: Exception) -> None:
        if self.log_failure is not None:
            self.log_failure(self.method.path, error)

    # Without a task.

    def start(self, start: Start, request: bytes) -> None:
        """Have `start` take the request, or a stream's only message that waits; or else run the handler."""
        try:
            [message] = decoded(self._decode, (request,))
            if not start(message, self):
                self.run_handler()
        except Exception as error:
            self.fail(error)

    def answer_message(self, reply: Any) -> None:
        """Reply to the message that a `Start` took. Ignored when the call has ended meanwhile."""
        if self.has_no_task:
            self.withdraw = None
            if self.offer(reply):
                self._taken()
            else:
                self.run_handler()

    def finish(self, answer: Any) -> None:
        """End a call that a `Start` took with a reply or a `Status`. Ignored when it has ended meanwhile."""
        if not self.has_no_task:
            return
        self.has_no_task = False
        self.withdraw = None  # it may name this call, which would stay until a garbage collection
        if isinstance(answer, Status):
            self.status = answer
        else:
            try:
                self.reply = self._encode(answer)
            except Exception as error:
                self.status = self.status_of(error)
        self._conclude()

    def run_handler(self) -> None:
        """Have a call that has no task answered by its handler after all."""
        if self.has_no_task:
            self.has_no_task, self.withdraw = False, None
            self._start_task()

    def _conclude(self) -> None:
        """Tell the client. Only a subclass that sets `has_no_task` needs this: calls by HTTP have a task."""
        raise NotImplementedError

    def _start_task(self) -> None:
        """Run the handler in a task; likewise."""
        raise NotImplementedError

    # With a task.

    async def answer(self, handler: Handler, request: bytes | None) -> None:
        """Run `handler` to its end and leave its result in `reply` or `status`. Never raises an Exception.

        The call's own scope is shielded: a server that is cancelled decides itself when its calls end.
        """
        self.status = Status(INTERNAL, "the handler ended abnormally")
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


@lru_cache(maxsize=METADATA_REMEMBERED)
def text_metadata(metadata: Metadata) -> Mapping[str, str]:
    """Metadata as a mapping: the first of repeated keys, none of the binary ones."""
    return {key: value for key, value in reversed(metadata) if isinstance(value, str)}
