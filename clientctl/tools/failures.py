"""Describes a failed call for the operator."""

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.reasons import HANDSHAKE_REASONS, Reason
lazy from clientctl.errors import KeyValueError


def describe(error: KeyValueError) -> str:
    """Return an error's message. The message of a connection error is shortened, because the library words it
    for a client with many addresses."""
    return reason_of(error) + error.outcome_note


def reason_of(error: KeyValueError) -> str:
    """Like `describe`, for a call that writes nothing, and so has no outcome to report."""
    return _short_text(error.as_status())


def _short_text(failure: Status) -> str:
    if failure.reason is Reason.DIAL_TIMED_OUT and failure.cause is not None:
        last = failure.cause.cause or failure.cause  # without its server's address
        if errors.is_etcd_error(last):
            return last.text  # the server was reached, and refused the stream
        if text := _not_connected(last):
            return text
    if failure.reason not in HANDSHAKE_REASONS and (text := _not_connected(failure)):
        return text
    if failure.cause is None:
        return failure.text
    return f"{errors.own_text(failure)}: {_short_text(failure.cause)}"


def _not_connected(failure: Status) -> str:
    address, problem = failure.details.get("address"), failure.details.get("problem")
    return f"failed to connect to {address}: {problem}" if address and problem else ""
