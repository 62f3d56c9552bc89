"""A call, as its implementation sees it. Its connection carries the messages and sends the final status."""

from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from typing import Any, Final

import trio

from raftd.shared.errors import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    INTERNAL,
    OUTCOME_TEXTS,
    Status,
    status_for,
    without_groups,
)
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import CACHE_ENTRIES
from raftd.shared.outcomes import Outcome
from raftd.shared.reason_codec import REASON_TRAILER, encode_reason
from raftd.shared.reasons import NOT_SENT_REASONS
from raftd.shared.tasks.clock import current_time
from raftd.shared.tls.identity import Identity
from raftd.shared.transport.http2_stream import StreamMessages, decoded
from raftd.shared.transport.method import Method
from raftd.shared.transport.stream import StreamEnded

Metadata = tuple[tuple[str, str | bytes], ...]
LogFailure = Callable[[str, BaseException], None]
"""Called with a method's path and the unexpected exception of its handler."""
Start = Callable[[Any, "Call"], None]
"""A method's implementation, `(request, call)`; the request is None if the client streams. It must not block,
and must arrange for `call.finish` to be called. An exception fails the call."""

OUTCOME_TRAILER: Final = "outcome"
"""The trailer that carries `Status.known_outcome`."""

_NEVER: Final = float("inf")


def trailers_of(status: Status) -> dict[str, str]:
    """Return what tells a client a failure's outcome and reason."""
    outcome = status.known_outcome
    if outcome is None and status.reason in NOT_SENT_REASONS:
        # This is another call's failure being passed on. Our client would mistake it for its own, and
        # conclude that nothing was done.
        outcome = Outcome.UNKNOWN
    trailers = {} if outcome is None else {OUTCOME_TRAILER: OUTCOME_TEXTS[outcome]}
    if status.reason is not None:
        trailers[REASON_TRAILER] = encode_reason(status)
    return trailers


class EndOfRequests(StreamEnded):
    """The end of one particular call's request stream. A handler may let it propagate to end that call
    normally."""

    def __init__(self, call: Call) -> None:
        super().__init__()
        self.call = call


class Call(StreamMessages):
    """A call being served, and its message stream if it has one. A subclass connects it to its caller.

    `deadline` is on Trio's clock (inf if the client set none). `peer` is the client's address
    ("ipv4:127.0.0.1:1234"). `identity` is the verified caller; None without TLS. `certificate` is the
    client's, in PEM.
    """

    # Class attributes serve as defaults: most calls need few of them, and setting each one takes time.
    request: bytes | None = None
    """The single message of a client that does not stream."""
    identity: Identity | None = None
    user: str = ""
    """The authenticated user, if authentication is enabled."""
    ticket: object = None
    """For the use of the admission (`raftd.serving.transport.admission`)."""
    is_root = False
    """True if the caller has all permissions. Set only for handlers that need it."""
    permissions_changed: Callable[[], None] | None = None
    """Called when the permissions of a stream's user may have changed."""
    certificate: bytes = b""
    deadline: float = _NEVER
    status: Status | None = None
    withdraw: Callable[[], None] | None = None
    """Set by an implementation that waits for a callback; called if the reply is no longer wanted."""
    _at_end: tuple[Callable[[], None], ...] = ()
    log_failure: LogFailure | None = None
    is_finished = False
    ended_by: Status | None = None
    """The status that was passed to `end`."""
    _metadata: Mapping[str, str] | None = None
    _scope: trio.CancelScope | None = None
    """Set while a task works for the call."""

    def __init__(self, method: Method, start: Start, metadata: Metadata, peer: str) -> None:
        super().__init__(method.encode_reply, method.decode_request)
        self.method = method
        self.peer = peer
        self.reply: Serialized | None = None
        self.received_metadata = metadata
        self._start = start

    @property
    def metadata(self) -> Mapping[str, str]:
        """The client's metadata, without binary (`-bin`) keys. For a repeated key, the first value is
        used."""
        if self._metadata is None:
            self._metadata = text_metadata(self.received_metadata)
        return self._metadata

    def execute(self) -> None:
        """Run the implementation."""
        try:
            request = None if self.request is None else decoded(self._decode, (self.request,))[0]
            self._start(request, self)
        except Exception as error:
            self.fail(error)

    def spawn(self, step: Callable[[], Awaitable[Any]], then: Callable[[Any], None] | None = None) -> None:
        """Await `step` in a task, and pass its result to `then`, or else finish the call with it. An
        exception fails the call.

        The task is cancelled at the deadline and by `end`, but not with the server, which drains its calls.
        """
        self._scope = scope = trio.CancelScope(deadline=self.deadline, shield=True)
        self._nursery().start_soon(self._run, scope, step, then, name=self.method.path)

    def finish(self, answer: Any) -> None:
        """End the call with a reply or a `Status`. Ignored if it has finished meanwhile."""
        if self.is_finished:
            return
        self.is_finished = True
        self.withdraw = None  # break a possible reference cycle
        if isinstance(answer, Status):
            self.status = answer
        elif not self.method.server_streaming:
            try:
                self.reply = self._encode(answer)
            except Exception as error:
                self.status = self.status_of(error)
        self._conclude()

    def discard_reply(self) -> None:
        """Undo `finish`, so that the call can be executed again. Only the admission does this, for a read
        whose reply does not fit in memory yet."""
        self.is_finished = False
        self.reply = None
        self._at_end = ()

    def end(self, status: Status) -> None:
        """Abandon the call's work and finish it with `status`. Does nothing if it has already ended."""
        if self.ended_by is not None or self.is_finished:
            return
        self.ended_by = status
        if self._scope is not None:
            self._scope.cancel()  # its task finishes the call
            return
        if self.withdraw is not None:
            self._call_logging_errors(self.withdraw)
        self.finish(status)

    def fail(self, error: Exception) -> None:
        """See `ServedStream`. Also works for a unary call."""
        self.end(self.status_of(error))

    def status_of(self, error: Exception) -> Status:
        """See `ServedStream`."""
        return status_for(error, self._log)

    def is_writable(self) -> bool:
        """False once the call has been ended, so that results produced meanwhile do not precede its
        status."""
        return self.ended_by is None and super().is_writable()

    def at_end(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the call ends, for whatever reason."""
        self._at_end += (callback,)

    def run_at_end(self) -> None:
        if self._at_end:
            callbacks, self._at_end = self._at_end, ()
            for callback in callbacks:
                self._call_logging_errors(callback)

    def _call_logging_errors(self, function: Callable[[], None]) -> None:
        try:
            function()
        except Exception as error:  # the result must still be sent
            self._log(error)

    def _log(self, error: Exception) -> None:
        if self.log_failure is not None:
            self.log_failure(self.method.path, error)

    async def _run(
        self, scope: trio.CancelScope, step: Callable[[], Awaitable[Any]], then: Callable[[Any], None] | None
    ) -> None:
        answer: Any = Status(INTERNAL, "the handler ended abnormally")
        try:
            with scope:
                answer = await step()
            if scope.cancelled_caught:
                answer = self._why_cancelled()
        except Exception as error:
            answer = self._final_status(error)
            then = None
        finally:
            self._scope = None
            self._continue(answer, then)

    def _continue(self, answer: Any, then: Callable[[Any], None] | None) -> None:
        if then is None or isinstance(answer, Status):
            self.finish(answer)
        elif self.ended_by is not None:
            self.finish(self.ended_by)
        else:
            try:
                then(answer)
            except Exception as error:
                self.fail(error)

    def _final_status(self, error: Exception) -> Status | None:
        error = without_groups(error)
        if isinstance(error, EndOfRequests) and error.call is self and self.method.server_streaming:
            return None
        return self.status_of(error)

    def _why_cancelled(self) -> Status:
        if self.ended_by is not None:
            return self.ended_by
        # The timeout arrives rounded up, but our timer may still fire just before the client's.
        if current_time() >= self.deadline:
            return deadline_exceeded()
        return Status(CANCELLED, "the call was cancelled")

    def _end(self) -> Exception:
        return EndOfRequests(self)

    # Implemented by subclasses.

    def _conclude(self) -> None:
        """Pass `reply` or `status` to the caller."""
        raise NotImplementedError

    def _nursery(self) -> trio.Nursery:
        """Return the nursery for the call's task."""
        raise NotImplementedError


def deadline_exceeded() -> Status:
    return Status(DEADLINE_EXCEEDED, "context deadline exceeded")


def client_left() -> Status:
    return Status(CANCELLED, "the client disconnected")


@lru_cache(maxsize=CACHE_ENTRIES)
def text_metadata(metadata: Metadata) -> Mapping[str, str]:
    """Return the metadata as a mapping, without binary values. For a repeated key, the first value is
    used."""
    return {key: value for key, value in reversed(metadata) if isinstance(value, str)}
