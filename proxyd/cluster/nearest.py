"""Decides which nodes are the nearest, and so get this proxy's reads and watches.

Each threshold is lower for entering the set than for leaving it, so that the choice does not flap.
"""

from collections.abc import Sequence
from typing import Final

from proxyd.cluster.node_view import NodeView

EQUALLY_NEAR_S: Final = 0.0004
EQUALLY_NEAR_PART: Final = 0.1
"""A node shares the reads if its round trip exceeds the shortest by at most this time, or this fraction.
Between a cloud's zones the difference is usually 0.5 ms or more."""
LEADER_NEARER_S: Final = 0.003
"""By default the leader gets the reads if every follower is this much further away."""
HYSTERESIS: Final = 1.5
"""The factor by which these thresholds favour the current choice."""

AUTO: Final = "auto"
"""The nearest followers, or the leader if all of them are several milliseconds further away."""
NEAREST: Final = "nearest"
"""The nearest nodes, whatever their role."""
FOLLOWERS: Final = "followers"
"""The nearest followers."""


def nearest(
    followers: Sequence[NodeView], leader: NodeView | None, read_from: str, before: frozenset[NodeView]
) -> frozenset[NodeView]:
    """Choose among healthy nodes. `before` is the previous result. A node whose round trip has not been
    measured yet is chosen only if no node's has."""
    candidates = [*followers, leader] if leader is not None and read_from == NEAREST else followers
    measured = {view: view.round_trip_s for view in candidates if view.round_trip_s is not None}
    if not measured:
        return frozenset(candidates)
    shortest_s = min(measured.values())
    if read_from == AUTO and leader is not None and leader.round_trip_s is not None:
        required_advantage_s = LEADER_NEARER_S / (HYSTERESIS if leader in before else 1)
        if len(measured) == len(followers) and shortest_s - leader.round_trip_s > required_advantage_s:
            return frozenset([leader])
    slack_s = max(EQUALLY_NEAR_S, EQUALLY_NEAR_PART * shortest_s)
    return frozenset(
        view
        for view, round_trip_s in measured.items()
        if round_trip_s - shortest_s <= slack_s * (HYSTERESIS if view in before else 1)
    )
