"""The wire format of a failure's reason and details, such as `stands-aside?ailment=was+sick`.

This form is the value of a trailer, and the body of a session's failed result.
"""

from typing import Final
from urllib.parse import parse_qsl, urlencode

from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.reasons import Reason

REASON_TRAILER: Final = "raftd-reason"
DETAILS_BYTES_MAX: Final = 512
"""Details that are longer than this are omitted. They may echo a caller's input, and clients limit the size
of trailers."""

_REASONS: Final = {reason.value: reason for reason in Reason}


def encode_reason(status: Status) -> str:
    """Return the reason and details in ASCII; empty if there is no reason."""
    if status.reason is None:
        return ""
    details = urlencode(status.details, errors="replace")
    return (
        f"{status.reason.value}?{details}" if 0 < len(details) <= DETAILS_BYTES_MAX else status.reason.value
    )


def received_status(code: int, text: str, encoded_reason: str, outcome: Outcome | None = None) -> Status:
    """Return a failure that another process has reported. A reason that only a later release knows becomes
    None."""
    name, _, query = encoded_reason.partition("?")
    details = dict(parse_qsl(query[:DETAILS_BYTES_MAX]))
    return Status(code, text, outcome, reason=_REASONS.get(name), details=details)
