"""The exceptions of the client library. Their type says whether a failed operation may have had an effect.

After `NotDone`, the operation has not changed the store and never will. After `OutcomeUnknown`, a write may
have happened, or may still happen for a short while. Reads only fail with `NotDone`.
"""

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.errors import never_sent as never_sent
from raftd.shared.session.messages import Outcome, ReadResult, Result

__all__ = [
    "ClientClosed",
    "Compacted",
    "HistoryForked",
    "InvalidRequest",
    "KeyValueError",
    "LeaseLost",
    "NoSpace",
    "NotDone",
    "OutcomeUnknown",
    "WaitTimeout",
    "WatchCanceled",
]

# These codes reject the request itself, so a retry would not help.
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

# Errors that a server returns only before proposing a write, or instead of applying it.
_REJECTED_BEFORE_EXECUTION = (errors.NO_SPACE, errors.CORRUPT, errors.TOO_MANY_REQUESTS, errors.NO_LEADER)


class KeyValueError(Exception):
    """An operation failed. `code` is the numeric gRPC status code, and `text` is the message. Servers use
    etcd's texts."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text

    def __str__(self) -> str:
        return self.text


class NotDone(KeyValueError):
    """The operation had no effect. It is safe to retry."""


class NoSpace(NotDone):
    """The write was refused because the cluster has the NOSPACE alarm. Reads and deletions still work."""


class InvalidRequest(NotDone):
    """The operation had no effect, because the server rejects the request itself. A retry would fail too."""


class Compacted(InvalidRequest):
    """The watch's next events were compacted, so it cannot continue without a gap.

    `compact_revision` is the oldest remaining revision. To recover, read the keys at that revision or a later
    one, and watch from the revision after it.
    """

    def __init__(self, compact_revision: int) -> None:
        code, text = errors.COMPACTED
        super().__init__(code, f"{text} (compact revision {compact_revision})")
        self.compact_revision = compact_revision

    def __reduce__(self) -> tuple[type["Compacted"], tuple[int]]:
        return type(self), (self.compact_revision,)


class HistoryForked(Compacted):
    """The cluster was restored or replaced, and may lack revisions that the watch or read has seen. "History"
    in this name means the cluster's lineage.

    Recover as from `Compacted`: read all keys again. `compact_revision` is the cluster's current revision.
    """

    def __init__(self, compact_revision: int) -> None:
        code, text = errors.COMPACTED
        InvalidRequest.__init__(self, code, f"{text} (the cluster was restored or replaced)")
        self.compact_revision = compact_revision


class WatchCanceled(NotDone):
    """The server cancelled the watch. The text gives its reason."""


class LeaseLost(NotDone):
    """The lease has ended, or may have, and with it its keys, locks and leaderships."""


class WaitTimeout(NotDone, TimeoutError):
    """A wait, such as for a lock, a job or an event, exceeded the caller's `timeout`."""

    @classmethod
    def of(cls, what: str, timeout: float | None) -> "WaitTimeout":
        return cls(errors.DEADLINE_EXCEEDED, f"timed out after {timeout or 0:g} s waiting for {what}")


class ClientClosed(RuntimeError):
    """A blocking or asyncio client is used after `close`, or was closed during the operation. A write that
    was in flight may have happened."""


class OutcomeUnknown(KeyValueError):
    """The write may or may not have happened. A retry may execute it twice."""

    def __str__(self) -> str:
        if self.text.endswith("reply gone"):
            return f"{self.text} (the write has happened, but its reply was too large to store for a retry)"
        return f"{self.text} (outcome unknown: the write may or may not have happened)"


def error_of_result(result: Result) -> KeyValueError | None:
    """Return the exception for a command's result, or None if the command was done."""
    if result.outcome == Outcome.DEFINITE and result.code == errors.OK:
        return None
    if result.outcome == Outcome.UNKNOWN:
        return OutcomeUnknown(result.code, result.text)
    return not_done(result.code, result.text)


def error_of_read(result: ReadResult) -> KeyValueError | None:
    """Return the exception for a read's result, or None if the read succeeded."""
    return None if result.code == errors.OK else not_done(result.code, result.text)


def error_of_unary_write(status: Status) -> KeyValueError:
    """Return the exception for a failed unary write.

    raftd and proxyd report the outcome explicitly. For etcd it is inferred from the code and text.
    """
    if status.code == errors.RESOURCE_EXHAUSTED and "received message larger than max" in status.text:
        return InvalidRequest(status.code, status.text)  # the server's gRPC layer has refused to read it
    is_not_done = status.known_outcome == Outcome.NOT_DONE or (
        status.known_outcome is None and (status.code in _INVALID or _rejected_before_execution(status))
    )
    if is_not_done:
        return not_done(status.code, status.text)
    return OutcomeUnknown(status.code, status.text)


def names_no_leader(status: Status) -> bool:
    """True if a call failed because its server knows no leader."""
    return status.text.endswith(errors.NO_LEADER.text)


def not_done(code: int, text: str) -> NotDone:
    """Return the exception for an operation that had no effect."""
    if errors.NO_SPACE.matches(errors.Error(code, text)):
        return NoSpace(code, text)
    return InvalidRequest(code, text) if code in _INVALID else NotDone(code, text)


def _rejected_before_execution(status: Status) -> bool:
    """True if this status proves that a write was not executed."""
    return any(error.matches(status) for error in _REJECTED_BEFORE_EXECUTION) or never_sent(status)
