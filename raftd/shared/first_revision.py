"""Decides the revision at which a cluster continues after any recovery.

Stock clients know nothing of lineages, so they rely on revisions never being reused. A fixed bump breaks
that when an old backup is restored for the second time. So the revision is read from a clock that ticks
faster than any cluster writes.
"""

from typing import Final

EPOCH_S: Final = 1_767_225_600
"""The beginning of 2026."""
REVISIONS_PER_S: Final = 50_000
"""This stays below `SHORT_REVISIONS` until 2089."""
SHORT_REVISIONS: Final = 10**14
"""Lua's cjson, and with it APISIX, rounds any larger number."""
FALLBACK_BUMP: Final = 1_000_000_000
"""What is added to a revision that is ahead of the clock."""
REACHED_KEY: Final = b"raftdReached"
"""The key in a snapshot's bucket `meta` with the highest revision that its cluster is known to have reached
later, in 8 bytes."""


def first_revision(reached: int, now_s: float) -> int:
    """Return a revision above all that a cluster has used, given the highest that is known."""
    clock = int((now_s - EPOCH_S) * REVISIONS_PER_S)
    if reached >= max(clock, SHORT_REVISIONS):  # 0.3.0 has restored it, to the time in microseconds
        clock = int(now_s * 1_000_000)
    return clock if clock > reached else reached + FALLBACK_BUMP
