"""The failure of a call: gRPC status code, text, reason and, for writes, the outcome.

Codes and texts are etcd's (`rpctypes/error.go`), because clients match on both. The transport converts a
`Status` raised by a service into the call's status, and a failed call back into a `Status`. All etcd errors
come from the table below:

    raise KEY_NOT_PROVIDED.status()     # says nothing about an outcome
    raise NO_SPACE.not_done()           # the write certainly had no effect
    raise TIMEOUT.unknown()             # the write may have happened
    if TIMEOUT.matches(failure): ...    # for a `Status`, a session's result or the library's exception

Code never matches on the text of our own errors. It checks the failure's `Reason` instead.
"""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, Protocol

from raftd.shared.outcomes import Outcome
from raftd.shared.reasons import NOT_SENT_REASONS, Reason

OK: Final = 0
CANCELLED: Final = 1
UNKNOWN: Final = 2
INVALID_ARGUMENT: Final = 3
DEADLINE_EXCEEDED: Final = 4
NOT_FOUND: Final = 5
ALREADY_EXISTS: Final = 6
PERMISSION_DENIED: Final = 7
RESOURCE_EXHAUSTED: Final = 8
FAILED_PRECONDITION: Final = 9
ABORTED: Final = 10
OUT_OF_RANGE: Final = 11
UNIMPLEMENTED: Final = 12
INTERNAL: Final = 13
UNAVAILABLE: Final = 14
DATA_LOSS: Final = 15
UNAUTHENTICATED: Final = 16

CODE_NAMES: Final = (
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
)

OUTCOME_TEXTS: Final = {Outcome.NOT_DONE: "not-done", Outcome.UNKNOWN: "unknown"}
"""The outcomes that a failed call can have, as its trailer spells them."""
OUTCOMES_BY_TEXT: Final = {text: outcome for outcome, text in OUTCOME_TEXTS.items()}


class Failure(Protocol):
    """Anything that reports a status code and its text."""

    @property
    def code(self) -> int: ...

    @property
    def text(self) -> str: ...


class Status(Exception):
    """A call failed.

    `code` is the numeric gRPC status code, and `text` its message. `known_outcome` is set for writes:
    NOT_DONE (it certainly had no effect) or UNKNOWN (it may have happened). Otherwise it is None.

    `reason` and `details` are the machine-readable form of the text, and are sent along with it. `cause` is
    another failure that explains this one (see `because`), and is never sent to another process.
    """

    def __init__(
        self,
        code: int,
        text: str,
        outcome: Outcome | str | None = None,
        *,
        reason: Reason | None = None,
        details: Mapping[str, str] | None = None,
        cause: Status | None = None,
    ) -> None:
        if isinstance(outcome, str):
            outcome = OUTCOMES_BY_TEXT[outcome]
        assert outcome is None or outcome in OUTCOME_TEXTS, outcome
        super().__init__(code, text, None if outcome is None else OUTCOME_TEXTS[outcome])
        self.code = code
        self.text = text
        self.known_outcome: Outcome | None = outcome
        self.reason = reason
        self.details: Mapping[str, str] = details or {}
        self.cause = cause

    def with_outcome(self, outcome: Outcome | None) -> Status:
        """Return the same failure with another outcome."""
        return type(self)(
            self.code, self.text, outcome, reason=self.reason, details=self.details, cause=self.cause
        )

    def copy(self) -> Status:
        """Return a copy of this failure for another caller. An exception must not be shared, because it
        carries a traceback."""
        return self.with_outcome(self.known_outcome)

    def because(self, cause: Status) -> Status:
        """Return this failure with `cause` attached. The cause's text is appended after a colon."""
        text, outcome = f"{self.text}: {cause.text}", self.known_outcome
        return Status(self.code, text, outcome, reason=self.reason, details=self.details, cause=cause.copy())

    def at(self, address: str) -> Status:
        """Return this failure with its server's address prepended to the text."""
        return Status(self.code, address).because(self)

    def __str__(self) -> str:
        name = CODE_NAMES[self.code] if 0 <= self.code < len(CODE_NAMES) else f"code {self.code}"
        outcome = "" if self.known_outcome is None else f" (outcome: {OUTCOME_TEXTS[self.known_outcome]})"
        return f"{name}: {self.text}{outcome}"


# Subclasses of `Status` belong here: in a compiled module, they would crash the garbage collector.
class NotConnected(Status):
    """A call to a member was not sent, because there is no connection to that member. Most such calls are
    meant for the leader, so if this error is passed on to a client, it says that the leader has changed."""


class NotTaken(Status):
    """The server has certainly not processed the call, so it may be retried on another connection."""


def own_text(failure: Failure) -> str:
    """Return a failure's text without the appended text of its cause."""
    cause: Status | None = getattr(failure, "cause", None)
    return failure.text if cause is None else failure.text.removesuffix(f": {cause.text}")


def root_cause(status: Status) -> Status:
    """Return the last of a failure's causes, or the failure itself if it has none."""
    return status if status.cause is None else root_cause(status.cause)


def without_groups(error: Exception) -> Exception:
    """Unwrap a nursery's exception group if it holds a single exception."""
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def status_for(error: Exception, log_failure: Callable[[Exception], None]) -> Status:
    """Return the status for an exception raised by a handler. Anything other than a `Status` is a bug, and is
    passed to `log_failure`."""
    error = without_groups(error)
    if isinstance(error, ExceptionGroup):  # several of the handler's tasks failed at once
        statuses = [status_for(inner, log_failure) for inner in error.exceptions]
        # Never report a write as not done while another task does not know its outcome.
        return max(
            statuses, key=lambda status: (status.known_outcome == Outcome.UNKNOWN, status.code == INTERNAL)
        )
    if isinstance(error, Status) and 0 < error.code < len(CODE_NAMES):
        return error
    log_failure(error)
    return unexpected(error)


def unexpected(error: BaseException) -> Status:
    """Return the status that a client gets for an unexpected server error. The details go only to the log."""
    return Status(INTERNAL, f"unexpected {type(error).__name__} in the server, see its log")


class Error(NamedTuple):
    """A status code and its text.

    An `Error` is a value that creates a new exception for each failure. A shared exception would collect the
    traceback of every `raise`, and keep all their frames alive.
    """

    code: int
    text: str

    @property
    def reason(self) -> Reason | None:
        return None

    def status(self) -> Status:
        """Return this error as an exception that says nothing about an outcome."""
        return Status(self.code, self.text, reason=self.reason)

    def not_done(self) -> Status:
        """Return this error as the exception for a call that certainly had no effect."""
        return Status(self.code, self.text, Outcome.NOT_DONE, reason=self.reason)

    def unknown(self) -> Status:
        """Return this error as the exception for a write that may have happened."""
        return Status(self.code, self.text, Outcome.UNKNOWN, reason=self.reason)

    def matches(self, failure: Failure) -> bool:
        """True if `failure` reports this error, whatever its outcome and its cause."""
        if failure.code != self.code:
            return False
        if self.reason is not None and (reason := getattr(failure, "reason", None)) is not None:
            return reason is self.reason
        return own_text(failure) == self.text


class OwnError(Error):
    """An error that etcd does not have, and that code recognizes by its reason. Like any `Error`, it unpacks
    into only the code and the text."""

    _reason: Reason | None = None

    def __new__(cls, code: int, text: str, reason: Reason | None = None) -> OwnError:
        error = super().__new__(cls, code, text)
        error._reason = reason
        return error

    @property
    def reason(self) -> Reason | None:
        return self._reason


def reply_too_large(limit: str) -> Error:
    """Return the error for a read whose reply would exceed `limit`, such as "512 MiB"."""
    advice = "request it in pages, each starting after the last key of the previous page"
    text = f"raftd: the reply would be larger than {limit}: {advice}"
    return OwnError(RESOURCE_EXHAUSTED, text, Reason.REPLY_TOO_LARGE)


# Key-value requests.
KEY_NOT_PROVIDED: Final = Error(INVALID_ARGUMENT, "etcdserver: key is not provided")
KEY_NOT_FOUND: Final = Error(INVALID_ARGUMENT, "etcdserver: key not found")
VALUE_PROVIDED: Final = Error(INVALID_ARGUMENT, "etcdserver: value is provided")
LEASE_PROVIDED: Final = Error(INVALID_ARGUMENT, "etcdserver: lease is provided")
TOO_MANY_OPERATIONS: Final = Error(INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
TOO_MUCH_TO_READ: Final = Error(
    RESOURCE_EXHAUSTED,
    "raftd: there would be too much to read: ask for less at a time",
)
REPLY_TOO_LARGE: Final = reply_too_large("512 MiB")
FETCH_SEPARATELY: Final = OwnError(*REPLY_TOO_LARGE, Reason.FETCH_SEPARATELY)
"""Sent by a node to a proxy when a large reply would hold up a stream that many clients share. The proxy
repeats the read as a separate call, so no client sees this error."""
DUPLICATE_KEY: Final = Error(INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request")
INVALID_SORT_OPTION: Final = Error(INVALID_ARGUMENT, "etcdserver: invalid sort option")
REQUEST_TOO_LARGE: Final = Error(INVALID_ARGUMENT, "etcdserver: request is too large")
COMPACTED: Final = Error(OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION: Final = Error(OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
NO_SPACE: Final = Error(RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
TOO_MANY_REQUESTS: Final = Error(RESOURCE_EXHAUSTED, "etcdserver: too many requests")

# Leases.
LEASE_NOT_FOUND: Final = Error(NOT_FOUND, "etcdserver: requested lease not found")
LEASE_EXISTS: Final = Error(FAILED_PRECONDITION, "etcdserver: lease already exists")
LEASE_TTL_TOO_LARGE: Final = Error(OUT_OF_RANGE, "etcdserver: too large lease TTL")

# Downgrades.
DOWNGRADE_FORMAT: Final = Error(INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format")
DOWNGRADE_TARGET: Final = Error(INVALID_ARGUMENT, "etcdserver: invalid downgrade target version")
NO_DOWNGRADE: Final = Error(FAILED_PRECONDITION, "etcdserver: no inflight downgrade job")
UNKNOWN_METHOD: Final = Error(UNKNOWN, "etcdserver: unknown method")

# Members.
PEER_URL_EXISTS: Final = Error(FAILED_PRECONDITION, "etcdserver: Peer URLs already exists")
MEMBER_NOT_ENOUGH_STARTED: Final = Error(
    FAILED_PRECONDITION,
    "etcdserver: re-configuration failed due to not enough started members",
)
UNHEALTHY: Final = Error(FAILED_PRECONDITION, "etcdserver: unhealthy cluster")
"""etcd uses the code UNAVAILABLE for this error, but members and proxies would retry that until the caller's
deadline."""
MEMBER_BAD_URLS: Final = Error(INVALID_ARGUMENT, "etcdserver: given member URLs are invalid")
MEMBER_NOT_FOUND: Final = Error(NOT_FOUND, "etcdserver: member not found")
MEMBER_NOT_LEARNER: Final = Error(
    FAILED_PRECONDITION,
    "etcdserver: can only promote a learner member",
)
LEARNER_NOT_READY: Final = Error(
    FAILED_PRECONDITION,
    "etcdserver: can only promote a learner member which is in sync with leader",
)
CLUSTER_ID_MISMATCH: Final = Error(FAILED_PRECONDITION, "etcdserver: cluster ID mismatch")
BAD_LEADER_TRANSFEREE: Final = Error(FAILED_PRECONDITION, "etcdserver: bad leader transferee")

# Authentication.
USER_EMPTY: Final = Error(INVALID_ARGUMENT, "etcdserver: user name is empty")
ROLE_EMPTY: Final = Error(INVALID_ARGUMENT, "etcdserver: role name is empty")
USER_WITHOUT_PASSWORD: Final = Error(
    INVALID_ARGUMENT, "raftd: the user was added without a password, and cannot be given one"
)
AUTH_FAILED: Final = Error(
    INVALID_ARGUMENT,
    "etcdserver: authentication failed, invalid user ID or password",
)
PERMISSION_NOT_GIVEN: Final = Error(INVALID_ARGUMENT, "etcdserver: permission not given")
INVALID_AUTH_MANAGEMENT: Final = Error(INVALID_ARGUMENT, "etcdserver: invalid auth management")
ROOT_USER_NOT_EXIST: Final = Error(FAILED_PRECONDITION, "etcdserver: root user does not exist")
ROOT_ROLE_NOT_EXIST: Final = Error(FAILED_PRECONDITION, "etcdserver: root user does not have root role")
USER_EXISTS: Final = Error(FAILED_PRECONDITION, "etcdserver: user name already exists")
USER_NOT_FOUND: Final = Error(FAILED_PRECONDITION, "etcdserver: user name not found")
ROLE_EXISTS: Final = Error(FAILED_PRECONDITION, "etcdserver: role name already exists")
ROLE_NOT_FOUND: Final = Error(FAILED_PRECONDITION, "etcdserver: role name not found")
ROLE_NOT_GRANTED: Final = Error(FAILED_PRECONDITION, "etcdserver: role is not granted to the user")
PERMISSION_NOT_GRANTED: Final = Error(
    FAILED_PRECONDITION,
    "etcdserver: permission is not granted to the role",
)
AUTH_NOT_ENABLED: Final = Error(FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
PERMISSION_DENIED_ERROR: Final = Error(PERMISSION_DENIED, "etcdserver: permission denied")
INVALID_AUTH_TOKEN: Final = Error(UNAUTHENTICATED, "etcdserver: invalid auth token")
USERS_CHANGED: Final = OwnError(
    UNAVAILABLE, "raftd: users or roles have changed: make the call again", Reason.USERS_CHANGED
)
LOGIN_NEEDED: Final = (INVALID_AUTH_TOKEN, USER_EMPTY)
"""Errors that reject a caller's credentials, after which clients log in again."""

# Leadership and availability.
NOT_LEADER: Final = Error(FAILED_PRECONDITION, "etcdserver: not leader")
NO_LEADER: Final = Error(UNAVAILABLE, "etcdserver: no leader")
LEADER_CHANGED: Final = Error(UNAVAILABLE, "etcdserver: leader changed")
STOPPED: Final = Error(UNAVAILABLE, "etcdserver: server stopped")
TIMEOUT: Final = Error(UNAVAILABLE, "etcdserver: request timed out")
TIMEOUT_CONNECTION_LOST: Final = Error(
    UNAVAILABLE,
    "etcdserver: request timed out, possibly due to connection lost",
)
TIMEOUT_APPLIED_INDEX: Final = Error(
    UNAVAILABLE,
    "etcdserver: request timed out, waiting for the applied index took too long",
)
CORRUPT: Final = Error(DATA_LOSS, "etcdserver: corrupt cluster")
STOPPING: Final = OwnError(UNAVAILABLE, "the server is stopping", Reason.STOPPING)
NO_ANSWER: Final = OwnError(UNAVAILABLE, "the server does not answer", Reason.NO_ANSWER)
OUT_OF_ROTATION_TEXT: Final = "raftd: this member {}, so it stands aside: use another one"
"""The error text that a sick member returns to its clients. The placeholder is for its health condition."""
REVISION_UNREACHABLE: Final = OwnError(
    UNAVAILABLE,
    "raftd: there is no quorum, and this member lacks a revision that the connection has already seen",
    Reason.REVISION_UNREACHABLE,
)
WRONG_DATA: Final = Error(
    UNAVAILABLE,
    "raftd: the data of this node differ from the others': it is replacing them",
)
WATCH_CANCELED: Final = Error(CANCELLED, "etcdserver: watch canceled")


def out_of_rotation(condition: str) -> Status:
    """Return the error with which a sick member refuses its clients."""
    text = OUT_OF_ROTATION_TEXT.format(condition)
    return Status(UNAVAILABLE, text, reason=Reason.STANDS_ASIDE, details={"ailment": condition})


def is_etcd_error(failure: Failure) -> bool:
    """True if a server has answered with one of etcd's errors."""
    return failure.text.startswith("etcdserver: ")


def needs_login(failure: Failure) -> bool:
    """True if a server has rejected the caller's credentials, so that the caller should log in again."""
    return any(error.matches(failure) for error in LOGIN_NEEDED)


def is_refusal(status: Status) -> bool:
    """True if a request was refused for its credentials, its permissions or a limit."""
    is_unknown_caller = USER_EMPTY.matches(status) or AUTH_FAILED.matches(status)
    return is_unknown_caller or status.code in (PERMISSION_DENIED, UNAUTHENTICATED, RESOURCE_EXHAUSTED)


def never_sent(status: Status) -> bool:
    """True if the call failed for lack of a connection, so that no server saw it.

    The reason alone is no proof, because a server may forward another server's error. The transport therefore
    marks its own errors with an outcome.
    """
    unavailable = status.code == UNAVAILABLE and status.known_outcome == Outcome.NOT_DONE
    return unavailable and status.reason in NOT_SENT_REASONS
