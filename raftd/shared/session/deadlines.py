"""Deadline arithmetic for pending operations.

Operations have no individual timers or heap entries. When the nearest deadline passes, all pending operations
are scanned, which is rare as long as the server responds.
"""

import math

from raftd.shared.session.limits import DEADLINE_GRAIN_S, REMAINING_MS_MAX, RETRY_CUTOFF_S


def due_at(deadline: float) -> float:
    """Return when to scan for operations past this deadline: the next multiple of DEADLINE_GRAIN_S.

    `max` is needed because the product may round to just below the deadline.
    """
    if deadline == math.inf:
        return deadline
    return max(deadline, math.ceil(deadline / DEADLINE_GRAIN_S) * DEADLINE_GRAIN_S)


def remaining_ms(deadline: float, now: float) -> int:
    """Return the remaining milliseconds to send to the server: at least 1, because 0 means "no deadline"."""
    return 0 if deadline == math.inf else max(1, min(int((deadline - now) * 1000), REMAINING_MS_MAX))


def is_too_late_to_retry(deadline: float, now: float) -> bool:
    """True if the deadline is too close to retry after an UNAVAILABLE response."""
    return deadline - now <= RETRY_CUTOFF_S
