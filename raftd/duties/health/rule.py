"""Decides which members are sick (`judge`), and what a member does about it (`decide`). Both functions are
pure."""

import math
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from raftd.core.quorum import majority
from raftd.node.health import HealthCondition, Work
from raftd.shared.pb.peer_pb2 import HealthReport, LeadersView

BASE_WAIT_LIMIT_S: Final = 0.5
"""Any work may wait for this long, plus an election timeout."""
MAJORITY_FACTOR: Final = 3
"""Beyond that, it may wait this many times as long as the majority's has lately."""
RECENT_S: Final = 2.0
"""A wait counts against its member for this long, so that a slow disk does not look healthy each time a sync
completes. A judgement lasts equally long, so it outlives the leader that made it until a new leader is
elected."""
GRACE_S: Final = 1.5
"""A member is unfit for this long before it turns its clients away. Members check their disks as often, so
they notice at different times that all are full, or have space again."""


class Judgement(NamedTuple):
    overdue: frozenset[int]
    """The members whose work waits too long. They are always a minority of the voters."""
    is_majority_slow: bool
    is_leader_stalled: bool
    """True if no majority has a working path to the leader."""
    successors: frozenset[int]
    """The members that do reach a majority then. The leader should yield to one of them."""


def judge(
    reports: Mapping[int, HealthReport], voters: Collection[int], leader: int, wait_limit_s: float
) -> Judgement:
    """Compare the members that are in contact with the leader, itself included. A voter without a report
    counts as waiting forever, so that no member that the cluster needs is judged sick."""
    needed = majority(len(voters))
    longest_ms = sorted(reports[voter].longest_wait_ms if voter in reports else math.inf for voter in voters)
    majority_ms = longest_ms[needed - 1]
    limit_ms = wait_limit_s * 1000 + MAJORITY_FACTOR * majority_ms
    overdue = frozenset(member for member in reports if reports[member].recent_wait_ms >= limit_ms)

    followers = reports.keys() & set(voters) - {leader}
    stalled = {member for member in followers if reports[member].is_stalled}
    is_leader_stalled = bool(stalled) and 1 + len(followers - stalled) < needed
    able = (
        member for member in stalled if 1 + len(followers.intersection(reports[member].reached)) >= needed
    )
    return Judgement(
        overdue, majority_ms > 0, is_leader_stalled, frozenset(able if is_leader_stalled else ())
    )


class Observations(NamedTuple):
    """What a member knows about itself."""

    view: LeadersView | None = None
    """The current leader's judgement, even if that is this member."""
    is_late: bool = False
    """True if some work has recently waited for longer than the limit."""
    cause: HealthCondition = HealthCondition.LAGGING
    stalled: Collection[Work] = ()
    """The work of which nothing crosses the path to the leader."""
    has_flag: bool = False
    is_dispensable: bool = True
    do_others_serve: bool = True
    """Like `is_dispensable`, but slow members count too."""


class HealthState(NamedTuple):
    """What a member does, and the two times that `decide` needs again."""

    is_overdue: bool = False
    is_out_of_rotation: bool = False
    refuses_clients: bool = False
    overdue_until: float = -math.inf
    unfit_since: float = math.inf


def decide(before: HealthState, seen: Observations, now: float) -> HealthState:
    """A member that is only slow leaves the rotation, which fails no call. It refuses its clients at once if
    their calls do not reach the leader, and after the grace period if it is otherwise unfit to serve them."""
    has_slow_disk = seen.cause in (HealthCondition.SLOW_DISK, HealthCondition.STUCK_FLUSH)
    # An unheard member with no long wait may merely have been paused.
    is_unheard = seen.view is not None and seen.view.is_unheard and seen.is_late
    overdue_until = before.overdue_until
    if seen.view is not None:
        overdue_until = now + RECENT_S if seen.view.is_overdue or is_unheard else -math.inf
    is_overdue = now < overdue_until
    yields = is_overdue and seen.is_dispensable

    # A broken path carries a few bytes with each new connection, which must not reopen the ports.
    stays_broken = before.refuses_clients and seen.cause is HealthCondition.BROKEN_PATH
    is_cut_off = yields and (Work.FORWARDED in seen.stalled or stays_broken)
    # A slow disk holds entries back too, but its member can still pass keepalives on.
    gets_no_entries = (is_unheard or Work.ENTRIES in seen.stalled) and not has_slow_disk
    is_unfit = (seen.has_flag and seen.do_others_serve) or (yields and gets_no_entries)
    unfit_since = min(before.unfit_since, now) if is_unfit else math.inf
    refuses = is_cut_off or now >= unfit_since + GRACE_S
    return HealthState(is_overdue, yields or refuses, refuses, overdue_until, unfit_since)
