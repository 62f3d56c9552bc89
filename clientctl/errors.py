"""The exceptions of the client library. Their type says whether a failed operation may have had an effect.

After `NotDone`, the operation has not changed the store and never will. After `OutcomeUnknown`, a write may
have happened, or may still happen for a short while. Reads only fail with `NotDone`.
"""

from collections.abc import Mapping
from typing import Self

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.errors import never_sent as never_sent
from raftd.shared.outcomes import Outcome
from raftd.shared.reasons import Reason
lazy from raftd.shared.session.messages import ReadResult, Result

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
    "Reason",
    "ReplyLost",
    "WaitCancelled",
    "WaitTimeout",
    "WatchCanceled",
]

# These codes reject the request itself, so a retry would not help.
_INVALID_REQUEST_CODES = frozenset(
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
    etcd's texts.

    `reason` identifies a failure that etcd does not have, or is None; `details` has more information about
    it. `cause` is the failure that explains a timeout, if one is known, and has the same attributes.
    """

    outcome_note = ""
    """What the message adds to `text` about the operation's effect."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text
        self.reason: Reason | None = None
        self.details: Mapping[str, str] = {}
        self.cause: Status | None = None

    @classmethod
    def from_status(cls, status: Status) -> Self:
        """Return an exception of this class for a failed call."""
        error = cls(status.code, status.text)
        error.reason, error.details, error.cause = status.reason, status.details, status.cause
        return error

    def as_status(self) -> Status:
        """Return this failure without its outcome; the inverse of `from_status`."""
        return Status(self.code, self.text, reason=self.reason, details=self.details, cause=self.cause)

    def __str__(self) -> str:
        return self.text + self.outcome_note


class NotDone(KeyValueError):
    """The operation had no effect. It is safe to retry."""


class NoSpace(NotDone):
    """The write was refused because the cluster has a NOSPACE alarm. Reads and deletions still work."""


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

    def __reduce__(self) -> tuple[type[Compacted], tuple[int]]:
        return type(self), (self.compact_revision,)


class HistoryForked(Compacted):
    """The cluster was restored or replaced, and may lack revisions that the watch or read has seen. "History"
    in this name means the cluster's lineage.

    Recover in the same way as from `Compacted`: read all keys again. `compact_revision` is the cluster's
    current revision.
    """

    def __init__(self, compact_revision: int) -> None:
        code, text = errors.COMPACTED
        InvalidRequest.__init__(self, code, f"{text} (the cluster was restored or replaced)")
        self.compact_revision = compact_revision


class WatchCanceled(NotDone):
    """The server cancelled the watch. The text gives its reason."""


class LeaseLost(NotDone):
    """The lease has ended, or may have, so its keys, locks and leaderships are lost too."""


class WaitTimeout(NotDone, TimeoutError):
    """A wait, such as for a lock, a job or an event, exceeded the caller's `timeout`."""

    @classmethod
    def of(cls, what: str, timeout: float | None) -> WaitTimeout:
        return cls(errors.DEADLINE_EXCEEDED, f"timed out after {timeout or 0:g} s waiting for {what}")


class WaitCancelled(NotDone):
    """A wait for a lock, a permit or a leadership was ended by `cancel`."""


class ClientClosed(RuntimeError):
    """A blocking or asyncio client was used after `close`, or was closed during the operation. A write that
    was in flight may have been applied."""


class OutcomeUnknown(KeyValueError):
    """The write may or may not have happened. A retry may execute it twice."""

    outcome_note = " (outcome unknown: the write may or may not have happened)"


class ReplyLost(OutcomeUnknown):
    """The write was applied, so do not retry it. Its reply was lost when the connection failed, and was too
    large for the cluster to store. For a transaction, it is unknown which branch ran."""

    outcome_note = " (the write was applied, but its reply was too large to store for a retry)"


def error_of_result(result: Result) -> KeyValueError | None:
    """Return the exception for a command's result, or None if the command was done."""
    if result.outcome == Outcome.DEFINITE and result.code == errors.OK:
        return None
    if result.outcome == Outcome.UNKNOWN:
        return _unknown_error(result.status())
    return not_done_error(result.status())


def error_of_read(result: ReadResult) -> KeyValueError | None:
    """Return the exception for a read's result, or None if the read succeeded."""
    return None if result.code == errors.OK else not_done_error(result.status())


def error_of_unary_write(status: Status) -> KeyValueError:
    """Return the exception for a failed unary write.

    raftd and proxyd report the outcome explicitly. For etcd it is inferred from the code and text.
    """
    if status.code == errors.RESOURCE_EXHAUSTED and "received message larger than max" in status.text:
        return InvalidRequest(status.code, status.text)  # the server's gRPC layer has refused to read it
    is_not_done = status.known_outcome == Outcome.NOT_DONE or (
        status.known_outcome is None
        and (status.code in _INVALID_REQUEST_CODES or _rejected_before_execution(status))
    )
    if is_not_done:
        return not_done_error(status)
    return _unknown_error(status)


def names_no_leader(status: Status) -> bool:
    """True if a call failed because its server knows no leader."""
    return errors.NO_LEADER.matches(errors.root_cause(status))


def not_done(code: int, text: str) -> NotDone:
    """Return the exception for an operation that had no effect."""
    return not_done_error(Status(code, text))


def not_done_error(status: Status) -> NotDone:
    """Like `not_done`, with the reason and the cause of a failed call."""
    if errors.NO_SPACE.matches(status):
        return NoSpace.from_status(status)
    return (InvalidRequest if status.code in _INVALID_REQUEST_CODES else NotDone).from_status(status)


def _unknown_error(status: Status) -> OutcomeUnknown:
    return (ReplyLost if status.reason is Reason.REPLY_LOST else OutcomeUnknown).from_status(status)


def _rejected_before_execution(status: Status) -> bool:
    """True if this status proves that a write was not executed."""
    return any(error.matches(status) for error in _REJECTED_BEFORE_EXECUTION) or never_sent(status)
