"""The exceptions of the client library. They say if a failed operation can have changed anything.

After `NotDone` the operation has not changed the store, and will not change it later. After `OutcomeUnknown`
a write may have happened, or may still happen for a short while. Reads fail with `NotDone` only.
"""

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.session_stream.messages import Outcome, ReadResult, Result

# With these codes a server refuses a request as it is, so that sending it again would not help.
_INVALID = frozenset(
    {
        errors.INVALID_ARGUMENT,
        errors.NOT_FOUND,
        errors.PERMISSION_DENIED,
        errors.FAILED_PRECONDITION,
        errors.OUT_OF_RANGE,
        errors.UNIMPLEMENTED,
        errors.UNAUTHENTICATED,
    }
)

# Answers that a server gives only before it proposes a write, or instead of applying it.
_EARLY = (errors.NO_SPACE, errors.CORRUPT, errors.TOO_MANY_REQUESTS, errors.NO_LEADER)


class KeyValueError(Exception):
    """An operation failed. `code` is the number of a gRPC status code. `text` is the message; a server's is
    etcd's.
    """

    def __init__(self, code: int, text: str) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text

    def __str__(self) -> str:
        return self.text


class NotDone(KeyValueError):
    """The operation has changed nothing. It may be tried again."""


class InvalidRequest(NotDone):
    """The operation has changed nothing, because the server refuses the request as it is."""


class Compacted(InvalidRequest):
    """The next events of a watch are compacted, so it cannot go on without a gap.

    `compact_revision` is the oldest revision that is left. To go on, read the keys at a revision not below
    it, and watch from the next one.
    """

    def __init__(self, compact_revision: int) -> None:
        code, text = errors.COMPACTED
        super().__init__(code, f"{text} (compact revision {compact_revision})")
        self.compact_revision = compact_revision

    def __reduce__(self) -> tuple[type["Compacted"], tuple[int]]:
        return type(self), (self.compact_revision,)


class WatchCanceled(NotDone):
    """The server has ended the watch. The text is its reason."""


class LeaseLost(NotDone):
    """The lease has ended, or may have, and with it its keys, locks and leaderships."""


class WaitTimeout(NotDone, TimeoutError):
    """A lock, an election, an event or a revision did not come within the caller's `timeout`."""

    @classmethod
    def of(cls, what: str, timeout: float | None) -> "WaitTimeout":
        return cls(errors.DEADLINE_EXCEEDED, f"timed out after {timeout or 0:g} s waiting for {what}")


class ClientClosed(RuntimeError):
    """A blocking or asyncio client is used after `close`, or was closed during the operation. A write that
    was in flight may have happened."""


class OutcomeUnknown(KeyValueError):
    """The write may or may not have happened. Repeating it may do it twice."""

    def __str__(self) -> str:
        return f"{self.text} (outcome unknown: the write may or may not have happened)"


def error_of_result(result: Result) -> KeyValueError | None:
    """Return the exception for a command's result, or None if the command was done."""
    if result.outcome == Outcome.DECIDED and result.code == errors.OK:
        return None
    if result.outcome == Outcome.UNKNOWN:
        return OutcomeUnknown(result.code, result.text)
    return not_done(result.code, result.text)


def error_of_read(result: ReadResult) -> KeyValueError | None:
    """Return the exception for a read's result, or None if the read succeeded."""
    return None if result.code == errors.OK else not_done(result.code, result.text)


def error_of_unary_write(status: Status) -> KeyValueError:
    """Return the exception for a write that failed by a unary call.

    raftd and proxyd state the outcome. etcd does not, and then the code and text have to tell it.
    """
    surely_not = status.outcome == errors.NOT_DONE_OUTCOME or (
        status.outcome is None and (status.code in _INVALID or _refused_early(status))
    )
    if surely_not:
        return not_done(status.code, status.text)
    return OutcomeUnknown(status.code, status.text)


def not_done(code: int, text: str) -> NotDone:
    """Return the exception for an operation that has changed nothing."""
    return InvalidRequest(code, text) if code in _INVALID else NotDone(code, text)


def never_sent(status: Status) -> bool:
    """True if the call failed because there was no connection, so that no server has seen it.

    The text alone does not prove it, because a server may pass on the error of another one. So the transport
    marks its own errors with an outcome.
    """
    unavailable = status.code == errors.UNAVAILABLE and status.outcome == errors.NOT_DONE_OUTCOME
    return unavailable and status.text.startswith("failed to connect")


def _refused_early(status: Status) -> bool:
    """True if this answer says that a write was not done."""
    return (status.code, status.text) in _EARLY or never_sent(status)
