"""When a proxy or the library sends a read to a second server too (Dean and Barroso, "The Tail at Scale").

A read is *overdue* once it has taken much longer than reads usually do. If the second server then answers
first, the caller leaves the first one for a while. If all servers are slow, the usual time grows, and the
budget keeps the extra load small until it has. The caller passes in the time.
"""

from typing import Final

from raftd.shared.errors import INVALID_ARGUMENT, OUT_OF_RANGE, PERMISSION_DENIED

OVERDUE_MIN_S: Final = 0.1
OVERDUE_FACTOR: Final = 4
"""A read is overdue after this many times the usual time, and no sooner than after the minimum."""
SMOOTHING: Final = 0.05
"""The weight of one answer in the usual time."""
HEDGES_PER_S: Final = 4.0
"""The budget. What is not spent within a second is lost."""
REFUSALS: Final = frozenset({INVALID_ARGUMENT, OUT_OF_RANGE, PERMISSION_DENIED})
"""These codes concern the request, and not the server, so they count as answers."""


class Hedging:
    def __init__(self) -> None:
        self._usual_s = 0.0
        self._tokens = HEDGES_PER_S
        self._refilled_at = 0.0

    @property
    def overdue_after_s(self) -> float:
        return max(OVERDUE_MIN_S, OVERDUE_FACTOR * self._usual_s)

    def on_answered(self, took_s: float) -> None:
        """Record how long the server took that answered a read first."""
        self._usual_s += SMOOTHING * (min(took_s, self.overdue_after_s) - self._usual_s)

    def try_spend(self, now: float) -> bool:
        """Return True if the budget allows for another hedge, and charge it."""
        self._tokens = min(HEDGES_PER_S, self._tokens + HEDGES_PER_S * max(0.0, now - self._refilled_at))
        self._refilled_at = now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True
