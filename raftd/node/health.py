"""The one place where a member says that it cannot do all of its job, and learns who else cannot.

A member with an ailment is *sick*. It is *dispensable* while a majority of the voters is healthy without it,
and then `raftd.duties.health` makes it *stand aside*: it hands over the leadership and turns its
clients away, so that they treat it as dead. It keeps replicating and voting, and serves again once it
has recovered or is needed.

Ailments are not in the log. Vitals carry them to the leader, and the leader's view back.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from typing import Final

from raftd import config
from raftd.core.quorum import majority
from raftd.core.raft import Raft
from raftd.shared.limits import LEADERLESS_TIMEOUTS
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.tasks.awake_clock import awake_time


class Ailment(Enum):
    """Each value completes a sentence about a member, for logs and for `clientctl doctor`."""

    WRONG_DATA = "has data that differ from the others'"
    FULL_DISK = "has a disk that is full, or nearly so"
    SLOW_DISK = "has a disk that hangs or is very slow"
    STUCK_FLUSH = "cannot flush its tables"
    BROKEN_PATH = "has a network path that passes heartbeats, but not its work"
    FAILING_DUTY = "has a background task that keeps failing"
    LAGGING = "lags behind the others: it is catching up, or its network path or its processor is too slow"


_CAUSES: Final = (Ailment.SLOW_DISK, Ailment.STUCK_FLUSH, Ailment.BROKEN_PATH, Ailment.LAGGING)
"""Each explains overdue work. The other ailments are plain flags."""


class Work(Enum):
    """What a member may be waiting for."""

    SYNC = "a sync of its log"
    FLUSH = "the next step of a flush that somebody waits for"
    ENTRIES = "entries that the leader has"
    COMMIT = "to apply a commit that it has heard of"
    FORWARDED = "a forwarded write to reach the leader"


class Health:
    def __init__(self, raft: Raft, election_timeout_ticks: int, on_change: Callable[[], None]) -> None:
        """`on_change` is called when `ailment` has changed."""
        self.ailment = ""
        """The text of this member's gravest ailment; empty while it is healthy."""
        self.ages_s: dict[Work, float] = {}
        """The age of each kind of work that was unfinished at the last sample."""
        self.forwarding: list[Pipeline] = []
        """The pipelines with writes for the leader."""
        self.is_stalled = False
        """True if no work crosses the path to the leader or, on the leader, the paths to a majority."""
        self.is_majority_slow = False
        self._raft = raft
        self._silent_ticks = LEADERLESS_TIMEOUTS * election_timeout_ticks
        self._on_change = on_change
        self._own: set[Ailment] = set()
        self._others: dict[int, tuple[str, float]] = {}
        """The other members' ailments, with their expiry times."""
        self._healthy = list(raft.voters)
        self._healthy_until = -math.inf
        """The healthy voters as a leader last saw them, and until when that counts."""

    def start(self) -> None:
        """Presume the others healthy until a leader has answered. Otherwise a member that keeps restarting on
        a full disk would raise NOSPACE each time."""
        self._healthy_until = awake_time() + config.ALARM_TTL_S

    def note(self, ailment: Ailment, is_present: bool) -> None:
        """Record whether this member has an ailment now."""
        if is_present == (ailment in self._own):
            return
        self._own ^= {ailment}
        self.ailment = next((known.value for known in Ailment if known in self._own), "")
        self._raft.set_sick(bool(self._own))
        self._on_change()

    def note_overdue(self, cause: Ailment | None) -> None:
        """Record why this member's work is overdue; None if it is not."""
        for ailment in _CAUSES:
            self.note(ailment, ailment is cause)

    def has(self, ailment: Ailment) -> bool:
        return ailment in self._own

    def note_report(self, member: int, ailment: str) -> None:
        """On the leader: record what another member has said about itself."""
        self._others[member] = ailment, awake_time() + config.ALARM_TTL_S

    def note_leaders_view(self, healthy: Iterable[int], ailments: Mapping[int, str]) -> None:
        """On a follower: adopt the leader's `healthy_voters` and `ailments`."""
        until = awake_time() + config.ALARM_TTL_S
        self._healthy, self._healthy_until = list(healthy), until
        self._others = {member: (ailment, until) for member, ailment in ailments.items()}

    def note_majority_slow(self, is_slow: bool) -> None:
        """Record whether the majority's work waits too. Raft then gives a leader's disk more time."""
        self.is_majority_slow = is_slow
        self._raft.set_quorum_slow(is_slow)

    def ailments(self) -> dict[int, str]:
        """Return the ailment of each member that is known to be sick."""
        now = awake_time()
        known = {member: ailment for member, (ailment, until) in self._others.items() if until > now}
        known[self._raft.node_id] = self.ailment
        return {member: ailment for member, ailment in known.items() if ailment}

    def healthy_voters(self) -> list[int]:
        """Return the voters that are in contact with the leader and not sick, as far as this node knows."""
        raft, now = self._raft, awake_time()
        if followers := raft.status().followers:
            heard = [peer.node_id for peer in followers if peer.ticks_since_contact < self._silent_ticks]
            self._healthy, self._healthy_until = [raft.node_id, *heard], now + config.ALARM_TTL_S
        sick, known = self.ailments(), self._healthy if now < self._healthy_until else []
        return [member for member in known if member in raft.voters and member not in sick]

    def is_dispensable(self, member: int) -> bool:
        """True if a majority of the voters is healthy without this member."""
        others = [voter for voter in self.healthy_voters() if voter != member]
        return len(others) >= majority(len(self._raft.voters))
