"""Decides the revision at which a cluster continues after any recovery.

Stock etcd clients know nothing of lineages, so they rely on revisions never being reused. With a fixed bump,
restoring an old backup for the second time would reuse revisions. So the revision is derived from the time,
at a rate that is higher than any cluster's write rate.
"""

from typing import Final

EPOCH_S: Final = 1_767_225_600
"""The beginning of 2026."""
REVISIONS_PER_S: Final = 50_000
"""At this rate, the revision stays below `SHORT_REVISIONS` until 2089."""
SHORT_REVISIONS: Final = 10**14
"""Lua's cjson, which APISIX uses, rounds numbers larger than this."""
FALLBACK_BUMP: Final = 1_000_000_000
"""The bump for a revision that is already ahead of the clock."""
REACHED_KEY: Final = b"raftdReached"
"""A key in a snapshot's bucket `meta`. Its 8-byte value is the highest revision that the cluster is known to
have reached after the snapshot was taken."""


def first_revision(reached: int, now_s: float) -> int:
    """Return a revision above all that a cluster has used. `reached` is its highest known revision."""
    clock = int((now_s - EPOCH_S) * REVISIONS_PER_S)
    # Release 0.3.0 restored this cluster, and used the time in microseconds as the revision.
    if reached >= max(clock, SHORT_REVISIONS):
        clock = int(now_s * 1_000_000)
    return clock if clock > reached else reached + FALLBACK_BUMP
