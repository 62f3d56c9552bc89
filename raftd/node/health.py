"""The one place where a member reports that it cannot do all of its work, and learns which other members
cannot.

A member with a health condition is *sick*. It is *dispensable* while a majority of the voters is healthy
without it. `raftd.duties.health` takes a sick, dispensable member *out of rotation*: the member hands over
the leadership, and reports that it is not ready, but keeps replicating and voting. If it is merely slow, it
still serves the clients that have no other endpoint (`raftd.services.redirects`). Otherwise it turns all
clients away, so that they treat it as dead, until it has recovered or is needed. Messages and metrics call
being out of rotation "standing aside".

Health conditions are not in the log. Health reports carry them to the leader, and carry the leader's view
back.

A sick member does not exit, so that it is back within seconds if another one fails.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from typing import Final, NamedTuple

from raftd import config
from raftd.core.quorum import majority
from raftd.core.raft import Raft
from raftd.shared.limits import LEADERLESS_TIMEOUTS
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.tasks.awake_clock import awake_time


class HealthCondition(Enum):
    """Why a member is sick. Each value completes a sentence about the member, for logs and for `clientctl
    doctor`. Other members identify a condition by its name, in lower case."""

    WRONG_DATA = "has data that differs from the other members'"
    FULL_DISK = "has a disk that is full or nearly full"
    SLOW_DISK = "has a disk that is stalled or very slow"
    STUCK_FLUSH = "cannot flush its tables"
    BROKEN_PATH = "has a network path that carries heartbeats but not its other traffic"
    FAILING_DUTY = "has a background task that keeps failing"
    LAGGING = "is lagging behind the others: it is catching up, or its network or CPU is too slow"


_CAUSES: Final = (
    HealthCondition.SLOW_DISK,
    HealthCondition.STUCK_FLUSH,
    HealthCondition.BROKEN_PATH,
    HealthCondition.LAGGING,
)
"""The conditions that are inferred from overdue work. The other conditions, the *flags*, are observed
directly."""
_SLOWNESS: Final = ("slow_disk", "stuck_flush", "lagging")
"""The names of the conditions with which a member still serves, and which may be over in a moment."""


class _Report(NamedTuple):
    """Another member's health condition, and when the report expires. The condition is kept as text, because
    it may be one that this release does not know."""

    name: str
    text: str
    until: float


class Work(Enum):
    """What a member may be waiting for."""

    SYNC = "a sync of its log"
    FLUSH = "the next step of a flush that somebody waits for"
    ENTRIES = "entries that the leader has"
    COMMIT = "to apply a commit that it has heard of"
    FORWARDED = "a forwarded write to reach the leader"


class Health:
    """This member's own health conditions, and what it has last heard about the others'."""

    def __init__(self, raft: Raft, election_timeout_ticks: int, on_change: Callable[[], None]) -> None:
        """`on_change` is called when `condition` has changed."""
        self.condition = ""
        """The text of this member's most serious condition; empty while it is healthy."""
        self.condition_name = ""
        self.ages_s: dict[Work, float] = {}
        """The age of each kind of work that was unfinished at the last sample."""
        self.forwarding: list[Pipeline] = []
        """The pipelines with writes for the leader."""
        self.is_stalled = False
        """True if no work gets through to the leader or, on the leader, to a majority."""
        self.is_majority_slow = False
        self._raft = raft
        self._silent_ticks = LEADERLESS_TIMEOUTS * election_timeout_ticks
        self._on_change = on_change
        self._own_conditions: set[HealthCondition] = set()
        self._reports_of_others: dict[int, _Report] = {}
        self._present = list(raft.voters)
        self._present_until = -math.inf
        """The members that the leader was last known to be in contact with, and when that knowledge
        expires."""

    def start(self) -> None:
        """Presume the others healthy until a leader has answered. Otherwise a member that keeps restarting on
        a full disk would raise NOSPACE each time."""
        self._present_until = awake_time() + config.ALARM_TTL_S

    def note(self, condition: HealthCondition, is_present: bool) -> None:
        """Record whether this member has a health condition now."""
        if is_present == (condition in self._own_conditions):
            return
        self._own_conditions ^= {condition}
        own = [known for known in HealthCondition if known in self._own_conditions]
        self.condition, self.condition_name = (own[0].value, own[0].name.lower()) if own else ("", "")
        self._raft.set_sick(bool(self._own_conditions))
        self._on_change()

    def note_overdue(self, cause: HealthCondition | None) -> None:
        """Record why this member's work is overdue; None if it is not."""
        for condition in _CAUSES:
            self.note(condition, condition is cause)

    def has(self, condition: HealthCondition) -> bool:
        return condition in self._own_conditions

    @property
    def has_flag(self) -> bool:
        """True if this member has a health condition that was observed directly, rather than inferred from
        its waiting times."""
        return not self._own_conditions.issubset(_CAUSES)

    def note_report(self, member: int, text: str, name: str) -> None:
        """Record another member's health condition, or that it has none."""
        self._reports_of_others[member] = _Report(name, text, awake_time() + config.ALARM_TTL_S)

    def note_leaders_view(
        self, healthy: Iterable[int], conditions: Mapping[int, str], names: Mapping[int, str]
    ) -> None:
        """On a follower: adopt the leader's `healthy_voters`, `conditions` and `condition_names`."""
        self._present, self._present_until = [*healthy, *conditions], awake_time() + config.ALARM_TTL_S
        self._reports_of_others = {}
        for member, text in conditions.items():
            self.note_report(member, text, names.get(member, ""))

    def note_majority_slow(self, is_slow: bool) -> None:
        """Record whether the majority's work has to wait too. If so, Raft gives a leader's disk more time."""
        self.is_majority_slow = is_slow
        self._raft.set_quorum_slow(is_slow)

    def conditions(self) -> dict[int, str]:
        """Return the health condition of each member that is known to be sick, in words."""
        return {member: report.text for member, report in self._sick().items()}

    def condition_names(self) -> dict[int, str]:
        return {member: report.name for member, report in self._sick().items()}

    def _sick(self) -> dict[int, _Report]:
        now, own = awake_time(), _Report(self.condition_name, self.condition, math.inf)
        reports = self._reports_of_others | {self._raft.node_id: own}
        return {member: report for member, report in reports.items() if report.text and report.until > now}

    def _present_voters(self) -> list[int]:
        """Return the voters that are in contact with the leader, as far as this node knows."""
        raft, now = self._raft, awake_time()
        if followers := raft.status().followers:
            heard = [peer.node_id for peer in followers if peer.ticks_since_contact < self._silent_ticks]
            self._present, self._present_until = [raft.node_id, *heard], now + config.ALARM_TTL_S
        return [voter for voter in raft.voters if voter in self._present and now < self._present_until]

    def healthy_voters(self) -> list[int]:
        """Return the voters that are in contact with the leader and not sick, as far as this node knows."""
        sick = self._sick()
        return [voter for voter in self._present_voters() if voter not in sick]

    def is_dispensable(self, member: int, *, counts_slow: bool = False) -> bool:
        """True if a majority of the voters is healthy without this member. With `counts_slow`, members that
        are merely slow count as healthy. Use that for any reaction that fails calls, so that a moment's lag
        of another member does not trigger it."""
        names = self.condition_names()
        others = [
            voter
            for voter in self._present_voters()
            if voter != member and (voter not in names or (counts_slow and names[voter] in _SLOWNESS))
        ]
        return len(others) >= majority(len(self._raft.voters))
