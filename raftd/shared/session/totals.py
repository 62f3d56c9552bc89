"""State shared by commands and reads: the totals of all pending operations, and the summary of one reply."""

import math
from dataclasses import dataclass

from raftd.shared.pb.session_pb2 import NotLeader


@dataclass(slots=True)
class Totals:
    """The totals of all pending operations.

    `size` is the size of their requests, including COMMAND_BYTES_OVERHEAD for each. `nearest` is a lower
    bound on their deadlines.
    """

    operations: int = 0
    size: int = 0
    nearest: float = math.inf


@dataclass(slots=True)
class ReplySummary:
    """What one reply reveals about the server's state."""

    not_leader: NotLeader | None = None
    # True if an operation finished with a response other than UNAVAILABLE.
    served: bool = False
    # True if any response was UNAVAILABLE.
    unavailable: bool = False
    # True if an operation must be retried. `reason` is the server's error text.
    again: bool = False
    reason: str = ""

    def send_again(self, reason: str, *, is_unavailable: bool = True) -> None:
        """Record that an operation must be retried."""
        self.again = True
        self.unavailable |= is_unavailable
        self.reason = reason
