"""A node's timers: when its next turn is due, cluster time, and how long it has been without a leader.

A pause of the node's own process does not count as the leader's silence, up to one election timeout;
otherwise busy machines would hold needless elections. In exchange, a hung leader may be replaced that much
later.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from raftd.core.config import RaftConfig
from raftd.shared.limits import LEADERLESS_TIMEOUTS
from raftd.shared.tasks.awake_clock import AwakeClock, awake_time
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.timer import Timer


class TurnClock:
    """Calls `turn` at the deadline that the last turn set, or earlier on `wake`, while `timer` runs."""

    def __init__(self, config: RaftConfig, turn: Callable[[], None]) -> None:
        self._config = config
        self._turn = turn
        self.timer = Timer(self._fire, "replicating and applying entries")
        self.ticked_at = self._due_at = 0.0
        self._is_woken = False

    def start(self) -> None:
        self.ticked_at = self._due_at = current_time()
        self.wake()

    def wake(self) -> None:
        """Ask for a turn after the event loop's other work. The request stands even if other turns run
        first."""
        self._is_woken = True
        self.timer.set(-math.inf)

    def _fire(self) -> None:
        self._is_woken = False
        self._turn()

    def take_elapsed_ticks(self) -> int:
        """Return the ticks since the last call."""
        now = current_time()
        late_s = now - self._due_at
        # A short stall of this process must not count as silence from the peers. A stall longer than an
        # election timeout does count, because the peers have noticed it.
        if 0 < late_s < self._config.election_timeout_ticks * self._config.tick_ms / 1000:
            self.ticked_at += late_s
        # Round up slightly, so that a wake-up at exactly the due time sees its tick.
        ticks = int((now - self.ticked_at) * 1000 / self._config.tick_ms + 1e-6)
        self.ticked_at += ticks * self._config.tick_ms / 1000
        return ticks

    def on_turn_ended(self, raft_due_ticks: int, reads_due_at: float) -> None:
        """Set the deadline of the next turn."""
        # Wake soon after the next heartbeat is due, so that `take_elapsed_ticks` can tell a late turn from a
        # long sleep.
        ticks = min(raft_due_ticks, self._config.idle_heartbeat_ticks + self._config.heartbeat_ticks)
        self._due_at = self.ticked_at + ticks * self._config.tick_ms / 1000
        if not self._is_woken:
            self.timer.set(min(self._due_at, reads_due_at))


class ClusterClock:
    """Cluster time: the clock of leases and sessions, which all nodes share through the log.

    Cluster time stops while there is no leader or the leader's process is paused. Each entry with commands
    carries its leader's time; a new leader continues from the highest value in the log, using its own clock.
    A node never continues from a time that it reached in an earlier term, because the leaders in between did
    not know that time. Measured from the proposal of any committed entry, cluster time therefore never
    advances more than real time. Long leases rely on that.
    """

    def __init__(self, logged_ms: int) -> None:
        self._logged_ms = logged_ms
        """The highest cluster time among the applied entries."""
        self._base_ms = logged_ms
        """The cluster time from which this leader counts on."""
        self._base_running_s: float | None = None
        """The value of `_running_s` when the cluster time was `_base_ms`. None unless this node leads."""
        self._held_s = 0.0
        """The total length of the holds that have ended; see `set_held`."""
        self._held_since: float | None = None

    def start(self) -> None:
        self._awake = AwakeClock.get()

    def advance(self, by_ms: int) -> None:
        """Jump ahead, for tests."""
        self._logged_ms += by_ms
        self._base_ms += by_ms

    def now_ms(self) -> int:
        """Return the cluster time. It lags, except on a leader that has applied the no-op of its term."""
        if self._base_running_s is None:  # a node may propose in the turn that elects it, before `on_elected`
            return self._logged_ms
        return self._base_ms + int((self._running_s() - self._base_running_s) * 1000)

    def set_held(self, is_held: bool) -> None:
        """Hold the cluster time, or let it run again. The leader holds it while it needs a member whose disk
        is completely full, so that nothing falls due that would be written there (`raftd.node.reserve`)."""
        now = awake_time()
        if self._held_since is not None:
            self._held_s += now - self._held_since
        self._held_since = now if is_held else None

    def held_ms(self) -> int:
        """Return the total time for which this node has held back the cluster time."""
        current_s = 0.0 if self._held_since is None else self._awake.now() - self._held_since
        return int((self._held_s + current_s) * 1000)

    def _running_s(self) -> float:
        """Return a clock reading that advances only while this process runs and the time is not held."""
        return (self._awake.now() if self._held_since is None else self._held_since) - self._held_s

    def on_applied(self, logged_ms: int) -> None:
        """Record the cluster time that the applied entries have reached."""
        self._logged_ms = max(self._logged_ms, logged_ms)

    def on_elected(self) -> None:
        """Continue from the time of the entries that are applied so far."""
        self._continue_from(self._logged_ms)

    def on_step_down(self) -> None:
        self._base_running_s = None

    def on_noop_applied(self) -> None:
        """Catch up with the log's time, now that this term's no-op and all earlier entries are applied."""
        self._continue_from(max(self.now_ms(), self._logged_ms))

    def _continue_from(self, reached_ms: int) -> None:
        self._base_ms = reached_ms
        self._base_running_s = self._running_s()


class QuorumWatch:
    """Distinguishes a lost quorum from an election by how long the node has been without a leader."""

    def __init__(self, config: RaftConfig) -> None:
        self._timeout_s = LEADERLESS_TIMEOUTS * config.election_timeout_ticks * config.tick_ms / 1000
        self._lost_at = math.inf
        self._scopes: set[trio.CancelScope] = set()

    @property
    def is_lost(self) -> bool:
        return current_time() >= self._lost_at

    def note(self, *, has_leader: bool) -> None:
        self._lost_at = math.inf if has_leader else min(self._lost_at, current_time() + self._timeout_s)
        for scope in self._scopes:
            scope.deadline = self._lost_at

    @contextmanager
    def cancelling(self, scope: trio.CancelScope) -> Iterator[None]:
        """Within the block, cancel `scope` as soon as the quorum is lost."""
        scope.deadline = self._lost_at
        self._scopes.add(scope)
        try:
            yield
        finally:
            self._scopes.remove(scope)
