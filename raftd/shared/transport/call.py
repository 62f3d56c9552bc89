"""A call, as seen by a server's handler. Its connection carries the messages and sends the final status."""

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
from raftd.shared.tls.identity import Identity
from raftd.shared.transport.http2_stream import StreamMessages, decoded
from raftd.shared.transport.service import Handler, Method, Start
from raftd.shared.transport.stream import StreamEnded
from raftd.shared.usage.client import NOBODY, Client

Metadata = tuple[tuple[str, str | bytes], ...]
LogFailure = Callable[[str, BaseException], None]
"""Called with a method's path and the unexpected exception of its handler."""

OUTCOME_TRAILER: Final = "outcome"
"""The trailer that carries `Status.outcome`."""

NOT_CONNECTED_TEXT: Final = "failed to connect to all addresses"
NOT_RESOLVED_TEXT: Final = "errors resolving "
NOT_SENT_TEXTS: Final = (NOT_CONNECTED_TEXT, NOT_RESOLVED_TEXT)
"""The prefixes of the UNAVAILABLE texts with which gRPC itself fails a call before sending anything."""

METADATA_CACHE_SIZE: Final = 1024
"""The size of the metadata cache; a client sends the same metadata with every call."""
_NEVER: Final = float("inf")


class EndOfRequests(StreamEnded):
    """The end of one particular call's request stream. A handler may let it propagate to end that call
    normally."""

    def __init__(self, call: "Call") -> None:
        super().__init__()
        self.call = call


class Call(StreamMessages):
    """A call being served, and its message stream if it has one.

    `deadline` is on Trio's clock (inf if the client set none). The handler is cancelled when it passes, when
    the client disconnects, or when the server stops. `peer` is the client's address ("ipv4:127.0.0.1:1234").
    `identity` is the verified caller; None without TLS. `certificate` is the client's, in PEM.
    """

    # Class attributes serve as defaults: most calls need few of them, and setting each one takes time.
    identity: Identity | None = None
    user: str = ""
    """The authenticated user, if authentication is enabled."""
    client: Client = NOBODY
    """Whom the call is accounted to (`raftd.shared.usage.registry`), which also sets the next three."""
    is_long = False
    """True for a stream, and for a call that waits for a lock."""
    began_at = 0.0
    admitted_at = 0.0
    """When the call left its queue, on `time.monotonic`; infinite while it is queued."""
    reading_s = 0.0
    """The time that a node has spent reading the store for this call."""
    is_root = False
    """True if the caller has all permissions. Set only for handlers that need it."""
    permissions_changed: Callable[[], None] | None = None
    """Called when the permissions of a stream's user may have changed."""
    certificate: bytes = b""
    deadline: float = _NEVER
    status: Status | None = None
    withdraw: Callable[[], None] | None = None
    """Set by the `Start` that has accepted the call; called if the reply is no longer wanted."""
    at_end: Callable[[], None] | None = None
    """Called when the call ends, for whatever reason."""
    log_failure: LogFailure | None = None
    has_no_task = False
    """True while the call is on the fast path, served by a `Start`."""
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
        """The client's metadata, without binary (`-bin`) keys. For a repeated key, the first value is
        used."""
        if self._metadata is None:
            self._metadata = text_metadata(self._received_metadata)
        return self._metadata

    def identify_again(self) -> None:
        """Account the call to its user, whose credentials have just been verified."""
        if self.client.registry is not None:
            self.client.registry.identify_again(self)

    def refused(self, operation: str, request: bytes, status: Status) -> None:
        """See `ServedStream`."""
        if (clients := self.client.registry) is not None:
            clients.refused(self.client, clients.caller_of(self), operation, request, status)

    def start_clock(self) -> None:
        """Convert the client's timeout to a deadline on Trio's clock. Idempotent."""
        if self._remaining_s is not None:
            self.deadline = trio.current_time() + self._remaining_s
            self._remaining_s = None

    def end(self, status: Status) -> None:
        """Cancel the handler and end the call with `status`. Does nothing if the call has already ended."""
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
        """False once the call has been ended, so that results produced meanwhile do not precede its
        status."""
        return self._ended_by is None and super().takes_now()

    def fail(self, error: Exception) -> None:
        """See `ServedStream`. Also works for a unary call."""
        self.end(self.status_of(error))

    def status_of(self, error: Exception) -> Status:
        """See `ServedStream`."""
        return status_for(error, self._log)

    def run_at_end(self) -> None:
        """Call `at_end`. An error in it is only logged, because the result must still be sent."""
        if self.at_end is not None:
            try:
                self.at_end()
            except Exception as error:
                self._log(error)

    def _log(self, error: Exception) -> None:
        if self.log_failure is not None:
            self.log_failure(self.method.path, error)

    # The fast path, without a task.

    def start(self, start: Start, request: bytes) -> None:
        """Offer the request, or a stream's only waiting message, to `start`. If it declines, run the
        handler."""
        try:
            [message] = decoded(self._decode, (request,))
            if not start(message, self):
                self.run_handler()
        except Exception as error:
            self.fail(error)

    def answer_message(self, reply: Any) -> None:
        """Reply to the message that a `Start` accepted. Ignored if the call has ended meanwhile."""
        if self.has_no_task:
            self.withdraw = None
            if self.offer(reply):
                self._taken()
            else:
                self.run_handler()

    def finish(self, answer: Any) -> None:
        """End a call that a `Start` accepted, with a reply or a `Status`. Ignored if it has ended
        meanwhile."""
        if not self.has_no_task:
            return
        self.has_no_task = False
        self.withdraw = None  # break a possible reference cycle
        if isinstance(answer, Status):
            self.status = answer
        else:
            try:
                self.reply = self._encode(answer)
            except Exception as error:
                self.status = self.status_of(error)
        self._conclude()

    def run_handler(self) -> None:
        """Move a call from the fast path to its handler."""
        if self.has_no_task:
            self.has_no_task, self.withdraw = False, None
            self._start_task()

    def _conclude(self) -> None:
        """Send the result to the client. Needed only by subclasses that set `has_no_task`; HTTP calls always
        have a task."""
        raise NotImplementedError

    def _start_task(self) -> None:
        """Run the handler in a task. Needed only by subclasses that set `has_no_task`."""
        raise NotImplementedError

    # With a task.

    async def answer(self, handler: Handler, request: bytes | None) -> None:
        """Run `handler` and store its result in `reply` or `status`. Never raises an Exception.

        The call's scope is shielded, so that a cancelled server can drain its calls.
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
        # The timeout arrives rounded up, but our timer may still fire just before the client's.
        if trio.current_time() >= self.deadline:
            return Status(DEADLINE_EXCEEDED, "context deadline exceeded")
        return Status(CANCELLED, "the call was cancelled")

    def _end(self) -> Exception:
        return EndOfRequests(self)


@lru_cache(maxsize=METADATA_CACHE_SIZE)
def text_metadata(metadata: Metadata) -> Mapping[str, str]:
    """Return the metadata as a mapping, without binary values. For a repeated key, the first value is
    used."""
    return {key: value for key, value in reversed(metadata) if isinstance(value, str)}
