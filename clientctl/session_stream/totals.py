"""Sums that commands and reads share: the totals of all pending operations, and the summary of one reply."""

import math
from dataclasses import dataclass

from raftd.shared.pb.session_pb2 import NotLeader


@dataclass(slots=True)
class Totals:
    """The totals of all pending operations.

    `size` is the bytes of their requests, with COMMAND_BYTES_OVERHEAD for each. No deadline is before
    `nearest`.
    """

    operations: int = 0
    size: int = 0
    nearest: float = math.inf


@dataclass(slots=True)
class ReplySummary:
    """The state of a server, as one of its replies shows it."""

    not_leader: NotLeader | None = None
    # True if an operation ended with an answer other than UNAVAILABLE.
    served: bool = False
    # True if an answer was UNAVAILABLE: the server cannot serve at the moment.
    unavailable: bool = False
    # True if an operation has to be sent again. `reason` is the server's text for it.
    again: bool = False
    reason: str = ""

    def send_again(self, reason: str, *, is_unavailable: bool = True) -> None:
        """Note that an operation has to be sent again."""
        self.again = True
        self.unavailable |= is_unavailable
        self.reason = reason
