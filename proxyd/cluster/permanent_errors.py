"""Distinguishes a node's permanent refusals, which must reach the client, from errors that are worth a
retry."""

from collections.abc import Callable
from typing import Final

from raftd.shared import errors
from raftd.shared.errors import Status

Refused = Callable[[Status], None]
"""Called when a node has permanently refused a stream, before its operations end with that error."""

_PERMANENT: Final = frozenset(
    {errors.INVALID_ARGUMENT, errors.PERMISSION_DENIED, errors.FAILED_PRECONDITION, errors.UNIMPLEMENTED}
)


def is_permanent(status: Status) -> bool:
    """True if every node would refuse the same stream again. A refusal of the proxy's own certificate does
    not count: that node is dropped from the table (`proxyd.cluster.leader_watch`), and another may accept
    it."""
    return status.code in _PERMANENT or errors.INVALID_AUTH_TOKEN.matches(status)


def ignore(status: Status) -> None:
    """A `Refused` that does nothing."""
