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
"""On top of that limit, work may wait this many times as long as the majority's work has recently waited."""
RECENT_S: Final = 2.0
"""A wait counts against its member for this long, so that a slow disk does not look healthy each time a sync
completes. A judgement lasts equally long, so that it stays in force between the loss of a leader and the
election of the next."""
GRACE_S: Final = 1.5
"""A member must be *unfit*, that is, unable to serve its clients, for this long before it turns them away.
Members check their disks at the same interval, so they notice at different times that all disks are full, or
have space again."""


class Judgement(NamedTuple):
    overdue: frozenset[int]
    """The members whose work waits too long. They are always a minority of the voters."""
    is_majority_slow: bool
    is_leader_stalled: bool
    """True if no majority has a working path to the leader."""
    successors: frozenset[int]
    """If the leader is stalled: the members that do reach a majority. The leader should yield to one of
    them."""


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
    successors = (
        member for member in stalled if 1 + len(followers.intersection(reports[member].reached)) >= needed
    )
    return Judgement(
        overdue, majority_ms > 0, is_leader_stalled, frozenset(successors if is_leader_stalled else ())
    )


class Observations(NamedTuple):
    """What a member knows about itself."""

    view: LeadersView | None = None
    """The current leader's judgement of this member, even if this member is the leader."""
    is_late: bool = False
    """True if some work has recently waited for longer than the limit."""
    cause: HealthCondition = HealthCondition.LAGGING
    stalled: Collection[Work] = ()
    """The kinds of work for which no bytes are getting through on the path to the leader."""
    has_flag: bool = False
    is_dispensable: bool = True
    do_others_serve: bool = True
    """Like `is_dispensable`, but members that are merely slow count as healthy."""


class HealthState(NamedTuple):
    """How a member responds to its health. `overdue_until` and `unfit_since` are only input for the next
    `decide`."""

    is_overdue: bool = False
    is_out_of_rotation: bool = False
    refuses_clients: bool = False
    overdue_until: float = -math.inf
    unfit_since: float = math.inf


def decide(before: HealthState, seen: Observations, now: float) -> HealthState:
    """Return a member's next state. A member that is only slow leaves the rotation, which fails no call. A
    member refuses its clients at once if their calls do not reach the leader, and after the grace period if
    it is unfit to serve them for another reason."""
    has_slow_disk = seen.cause in (HealthCondition.SLOW_DISK, HealthCondition.STUCK_FLUSH)
    # If the leader has not heard from a member whose work is not late, that member may merely have been
    # paused.
    is_unheard = seen.view is not None and seen.view.is_unheard and seen.is_late
    overdue_until = before.overdue_until
    if seen.view is not None:
        overdue_until = now + RECENT_S if seen.view.is_overdue or is_unheard else -math.inf
    is_overdue = now < overdue_until
    leaves_rotation = is_overdue and seen.is_dispensable

    # A broken path carries a few bytes with each new connection, which must not reopen the ports.
    stays_broken = before.refuses_clients and seen.cause is HealthCondition.BROKEN_PATH
    is_cut_off = leaves_rotation and (Work.FORWARDED in seen.stalled or stays_broken)
    # A slow disk also holds entries back, but such a member can still forward keepalives.
    gets_no_entries = (is_unheard or Work.ENTRIES in seen.stalled) and not has_slow_disk
    is_unfit = (seen.has_flag and seen.do_others_serve) or (leaves_rotation and gets_no_entries)
    unfit_since = min(before.unfit_since, now) if is_unfit else math.inf
    refuses = is_cut_off or now >= unfit_since + GRACE_S
    return HealthState(is_overdue, leaves_rotation or refuses, refuses, overdue_until, unfit_since)
