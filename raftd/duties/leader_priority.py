"""Moves leadership to the healthy member with the highest --leader-priority, as TiKV's PD does.

Elections ignore priorities; the winner hands over afterwards. Every member tracks the health of the others,
so that a new leader already knows who has been stable.
"""

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Final

import trio

from raftd import config
from raftd.core.progress import ProgressState
from raftd.node.node import Node
from raftd.peers.links import PeerLinks
from raftd.serving.periods import next_period_at
from raftd.shared.limits import CHECK_S
from raftd.shared.log import get_logger
from raftd.shared.tasks.clock import current_time

log = get_logger()

PRIORITY_STABLE_S: Final = 10.0
"""A member must have been healthy for this long before the leader hands over to it."""
FLAPPING_FAILURES: Final = 3
FLAPPING_S: Final = 3600.0
"""The leader does not hand over to a member that has failed this often within this time."""
CHECKS_BETWEEN_FAILURES: Final = 4
"""Failures with fewer healthy checks between them count as one."""


@dataclass(slots=True)
class Health:
    """One member's recent health. Times are on Trio's clock."""

    arrivals: int = 0
    healthy_since: float = math.inf
    failures: deque[float] = field(default_factory=lambda: deque(maxlen=FLAPPING_FAILURES))
    logged_failure: float | None = None
    """The time of the member's latest failure, as of the last warning that it is flapping."""

    def note(self, now: float, *, is_healthy: bool) -> None:
        if is_healthy:
            self.healthy_since = min(self.healthy_since, now)
            return
        # Count an outage only once: it has several symptoms, and a member that is catching up alternates
        # between healthy and unhealthy.
        if now - self.healthy_since >= CHECK_S * CHECKS_BETWEEN_FAILURES:
            self.failures.append(now)
        self.healthy_since = math.inf

    def is_flapping(self, now: float) -> bool:
        return len(self.failures) == self.failures.maxlen and now - self.failures[0] < FLAPPING_S

    def is_stable(self, now: float) -> bool:
        """True if the member has been healthy for a while, and is not flapping."""
        return now - self.healthy_since >= PRIORITY_STABLE_S and not self.is_flapping(now)


class LeaderPriority:
    """Tracks the members' health and, on the leader, hands over to a better member. `priority` is this
    member's own."""

    def __init__(self, node: Node, links: PeerLinks, priority: int, election_timeout_ms: int) -> None:
        self._node = node
        self._links = links
        self._priority = priority
        self._election_timeout_ticks = election_timeout_ms // config.TICK_MS
        self._health: dict[int, Health] = {}
        self._leader = 0
        """The last known leader."""
        self._led_term = 0
        """The term in which this node led at the last check; 0 if it did not lead."""
        self._commit_index = 0
        """The commit index at the last check."""

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep_until(next_period_at(CHECK_S))
            ready = self._check_health()
            now, priorities = current_time(), self._links.priorities()
            preferred = [candidate for candidate in ready if priorities[candidate] > self._priority]
            for member in preferred:
                self._log_if_flapping(member, now)
            better = [candidate for candidate in preferred if self._health[candidate].is_stable(now)]
            if better and not self._node.is_leaving:
                await self._hand_over(max(better, key=priorities.__getitem__))

    def successor(self) -> int | None:
        """Return the member to which a stopping or sick leader should hand over; None if any will do."""
        priorities = self._links.priorities()
        ready = {
            candidate: priorities[candidate] for candidate in self._caught_up() if candidate in priorities
        }
        # The choice matters only if the candidates differ in priority, or if some member is sick.
        does_choice_matter = (
            len(set(ready.values())) > 1 or self._node.health.conditions().keys() & priorities.keys()
        )
        return max(ready, key=ready.__getitem__) if ready and does_choice_matter else None

    def _caught_up(self) -> list[int]:
        """Return the healthy voters that are in contact with this leader, and have all entries that were
        committed at the previous check."""
        node, sick = self._node, self._node.health.conditions()
        return [
            follower.node_id
            for follower in node.raft_status().followers
            if follower.node_id in node.voters
            and follower.node_id not in sick
            and follower.state is ProgressState.REPLICATE
            and follower.ticks_since_contact < self._election_timeout_ticks
            and follower.match_index >= self._commit_index
        ]

    def _check_health(self) -> list[int]:
        """Update every member's health, and return those that could take over from this node now."""
        node, now, connected = self._node, current_time(), self._links.connected()
        caught_up = self._caught_up()
        # Followers need a moment to catch up with a new leader.
        is_judging = node.is_leader and self._led_term == node.soft_state.term
        self._led_term = node.soft_state.term if node.is_leader else 0
        self._commit_index = node.commit_index
        former, self._leader = self._leader, node.soft_state.leader or self._leader
        priorities = self._links.priorities() | {node.node_id: self._priority}
        # If leadership has moved to a lower priority, the former leader must have failed.
        is_demoted = priorities.get(former, 0) > priorities.get(self._leader, 0)
        self._health = {member: self._health.get(member) or Health() for member in connected}
        for member, health in self._health.items():
            arrivals, health.arrivals = health.arrivals, self._links.arrivals_of(member)
            has_failed = (
                not connected[member]
                or arrivals != health.arrivals
                or (member == former and is_demoted)
                or (is_judging and member not in caught_up)
            )
            health.note(now, is_healthy=not has_failed)
        return [member for member in caught_up if member in self._health]

    def _log_if_flapping(self, member: int, now: float) -> None:
        """Log why a preferred member does not lead, once for each failure."""
        health = self._health[member]
        if health.is_flapping(now) and health.logged_failure != health.failures[-1]:
            health.logged_failure = health.failures[-1]
            log.warning(
                "not transferring leadership to a higher-priority member, because it is flapping",
                member=f"{member:x}",
                name=self._node.name_of(member),
                failures=len(health.failures),
                retry_in_s=round(health.failures[0] + FLAPPING_S - now),
            )

    async def _hand_over(self, member: int) -> None:
        node = self._node
        log.info(
            "transferring leadership to a higher-priority member",
            member=f"{member:x}",
            name=node.name_of(member),
        )
        node.transfer_leadership(member)
        with trio.move_on_after(2 * self._election_timeout_ticks * config.TICK_MS / 1000):
            while node.soft_state.leader != member:
                await node.wait_change()
            return
        # Writes wait during a transfer, so a failed transfer counts towards flapping.
        self._health[member].note(current_time(), is_healthy=False)
