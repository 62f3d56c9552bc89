"""The one rule that says who is sick, and whether the leader should yield. It has no clock and no state."""

import math
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from raftd.core.quorum import majority
from raftd.shared.pb.peer_pb2 import Vitals

PATIENCE_S: Final = 0.5
"""Any work may wait for this long, plus an election timeout."""
MAJORITY_FACTOR: Final = 3
"""Beyond that, it may wait this many times as long as the majority's has lately."""


class Judgement(NamedTuple):
    overdue: frozenset[int]
    """The members whose work waits too long. They are always a minority of the voters."""
    is_majority_slow: bool
    is_leader_stalled: bool
    """True if no majority has a working path to the leader."""
    successors: frozenset[int]
    """The members that do reach a majority then. The leader should yield to one of them."""


def judge(vitals: Mapping[int, Vitals], voters: Collection[int], leader: int, patience_s: float) -> Judgement:
    """Compare the members that are in contact with the leader, itself included. A voter without vitals counts
    as waiting forever, so that nobody is blamed whom the cluster needs."""
    needed = majority(len(voters))
    longest_ms = sorted(vitals[it].longest_wait_ms if it in vitals else math.inf for it in voters)
    majority_ms = longest_ms[needed - 1]
    limit_ms = patience_s * 1000 + MAJORITY_FACTOR * majority_ms
    overdue = frozenset(member for member, it in vitals.items() if it.recent_wait_ms >= limit_ms)

    followers = vitals.keys() & set(voters) - {leader}
    stalled = {member for member in followers if vitals[member].is_stalled}
    is_leader_stalled = bool(stalled) and 1 + len(followers - stalled) < needed
    able = (member for member in stalled if 1 + len(followers.intersection(vitals[member].reached)) >= needed)
    return Judgement(
        overdue, majority_ms > 0, is_leader_stalled, frozenset(able if is_leader_stalled else ())
    )
