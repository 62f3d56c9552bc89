"""Decides when a proxy or the library also sends a read to a second server (Dean and Barroso, "The Tail at
Scale").

A read is *overdue* once it has taken much longer than reads usually do. If the second server then answers
first, the caller avoids the first one for a while. If all servers are slow, the usual time grows. Until then,
the extra load is small, because callers hedge one read or batch at a time.
"""

from typing import Final

from raftd.shared.errors import INVALID_ARGUMENT, OUT_OF_RANGE, PERMISSION_DENIED
from raftd.shared.session.fast_codec import plain_get
from raftd.shared.session.reads import WaitingRead

OVERDUE_MIN_S: Final = 0.1
OVERDUE_FACTOR: Final = 4
"""A read is overdue after this many times the usual time, and no sooner than after the minimum."""
SMOOTHING: Final = 0.05
"""The weight of one answer in the usual time."""
REFUSALS: Final = frozenset({INVALID_ARGUMENT, OUT_OF_RANGE, PERMISSION_DENIED})
"""These codes concern the request, and not the server, so they count as answers."""


class Hedging:
    """Tracks how long reads usually take, as a moving average."""

    def __init__(self) -> None:
        self._usual_s = 0.0

    @property
    def overdue_after_s(self) -> float:
        return max(OVERDUE_MIN_S, OVERDUE_FACTOR * self._usual_s)

    def on_answered(self, took_s: float) -> None:
        """Record how long the server took that answered a read first."""
        self._usual_s += SMOOTHING * (min(took_s, self.overdue_after_s) - self._usual_s)


def may_be_costly(read: WaitingRead) -> bool:
    """True unless the read gets a single key. If two servers are slow with such a read, a third would be
    too."""
    return read.txn or plain_get(read.request) is None
