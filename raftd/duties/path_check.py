"""Judges the paths between the leader and its followers by whether entries and writes get through.

Heartbeats prove little: they are small, and have connections of their own. So while work is stalled, the
leader and the follower concerned exchange a `PathState` on a control connection. The follower finds out
whether its path is broken, and the leader decides who is to blame:

- If a majority makes progress without that follower, the follower stands aside (`raftd.node.health`).
- Otherwise, if the follower can exchange large messages with a majority, the leader steps down in its favour.
- Otherwise no member would do better, and all stay as they are.

Bytes that keep arriving are progress, however long a message takes. Time is counted in samples, so that a
pause of this process is no stall.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import trio

from raftd.core.progress import ProgressState
from raftd.core.quorum import majority
from raftd.duties.space_alarm import SPACE_CHECK_S
from raftd.node.health import Ailment
from raftd.node.node import Node
from raftd.node.transfers import PROGRESS_BYTES
from raftd.peers.links import PeerLinks
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, CHECK_S, INTERVAL_S
from raftd.shared.pb.peer_pb2 import PathState
from raftd.shared.tasks.awake_clock import awake_time
from raftd.shared.transport.client.path_probe import PATIENT_PROBE_S, probe_timeout_s

SAMPLE_S: Final = CHECK_S / 2
STALLED_SAMPLES_MIN: Final = 3
"""A path is broken after this many samples without progress, and no sooner than after an election timeout."""
RECOVERY_S: Final = 5 * INTERVAL_S
"""When a fault that all members shared has ended, the leader's connections get this long to recover."""
REPORT_OVERDUE_S: Final = SPACE_CHECK_S + CHECK_S
STATE_LASTS_S: Final = 3 * INTERVAL_S
"""How long the other side's `PathState` counts."""

Forwarder = Callable[[], int | None]
"""Returns how many replies to forwarded writes have arrived, or None while no write waits for one."""


@dataclass(slots=True)
class _OwnPath:
    """What a follower knows about its path to one leader."""

    lacking_index: int = 0
    """An entry that the leader has sent, and that this node had not acknowledged."""
    entry_bytes: int = 0
    starved_samples: int = 0
    loses_entries: bool = False
    """True until a probe by the leader gets through. Each new connection delivers a few small entries."""
    heard_bytes: int = 0
    one_way_samples: int = 0
    command_bytes: int = 0
    """How many bytes of this node's forwarded writes the leader has received."""
    loses_writes: bool = False
    probe_at: float = -math.inf
    reached: tuple[int, ...] | None = None
    """The other voters with which large messages get through; None until the path is broken."""
    unreached_at: dict[int, float] = field(default_factory=dict)
    """When the last probe of each other voter has failed."""


class PathCheck:
    """`forwarders` are the streams on which this node sends writes to the leader."""

    def __init__(self, node: Node, links: PeerLinks, election_timeout_ms: int) -> None:
        self.forwarders: dict[Forwarder, int | None] = {}
        self._node = node
        self._links = links
        self._timeout_s = election_timeout_ms / 1000
        self._stalled_samples = max(STALLED_SAMPLES_MIN, 1 + math.ceil(self._timeout_s / SAMPLE_S))
        self._leader = (0, 0)
        """The last known leader and its term, to which all of the following belongs."""
        self._own = _OwnPath()
        self._heard: dict[int, tuple[PathState, float]] = {}
        """The last state of each member at the other end of a path, with its expiry time."""
        self._unacknowledged: dict[int, int] = {}
        """On the leader: the match index of each follower that lacked entries at the last sample."""
        self._stalled: set[int] = set()
        """On the leader: the followers that have acknowledged none of those since."""
        self._dispensable: set[int] = set()
        self._probes: dict[int, tuple[bool, float]] = {}
        """On the leader: whether the last probe of each broken path has passed, and when the next is due."""
        self._asking: set[int] = set()
        """The members with which an exchange is in flight."""

    @property
    def is_dispensable(self) -> bool | None:
        """Whether the others can do without this member, if its path is broken and somebody knows."""
        if not self._node.health.has(Ailment.BROKEN_PATH):
            return None
        if self._node.is_leader:
            return False
        state = self._states().get(self._leader[0])
        return None if state is None else state.is_dispensable

    @property
    def is_one_way(self) -> bool:
        """True if this member hears a leader that it cannot dial."""
        return self._own.one_way_samples >= self._stalled_samples

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as tasks:
            while True:
                await trio.sleep(SAMPLE_S)
                self._follow_leader()
                if self._node.is_leader:
                    self._sample_followers(tasks)
                    self._judge()
                else:
                    self._sample_own_path(tasks)

    def exchange(self, member: int, state: PathState) -> PathState:
        """Take in another member's state, and return this one's."""
        self._take(member, state)
        return self._state_for(member)

    def _follow_leader(self) -> None:
        """Start over with each new leader, or once the quorum is lost."""
        node, state = self._node, self._node.soft_state
        leader = (0, 0) if node.quorum.is_lost else (state.leader or self._leader[0], state.term)
        if leader != self._leader:
            self._leader, self._own, self._heard = leader, _OwnPath(), {}
            self._unacknowledged, self._stalled, self._dispensable, self._probes = {}, set(), set(), {}
            node.health.note(Ailment.BROKEN_PATH, False)

    def _states(self) -> dict[int, PathState]:
        now = awake_time()
        return {member: state for member, (state, until) in self._heard.items() if until > now}

    def _state_for(self, member: int) -> PathState:
        if not self._node.is_leader:
            return PathState(term=self._leader[1], is_broken=self._is_broken(), reached=self._own.reached)
        return PathState(
            term=self._leader[1],
            lacking_index=self._unacknowledged[member] + 1 if member in self._stalled else 0,
            command_bytes=self._links.data_bytes_from(member),
            is_dispensable=member in self._dispensable,
            passes_probe=member in self._probes and self._probes[member][0],
        )

    def _take(self, member: int, state: PathState) -> None:
        self._follow_leader()
        if state.term != self._leader[1]:
            return
        self._heard[member] = state, awake_time() + STATE_LASTS_S
        if self._node.is_leader:
            self._judge()
        elif member == self._leader[0]:
            self._own.lacking_index = max(self._own.lacking_index, state.lacking_index)
            self._own.command_bytes = state.command_bytes
            self._own.loses_entries &= self._own.starved_samples > 0 or not state.passes_probe

    async def _ask(self, member: int) -> bool:
        """Exchange states with a member. Return False if it does not answer."""
        with suppress(Status):
            self._take(member, await self._links.path_state(member, self._state_for(member), ATTEMPT_S))
            return True
        return False

    async def _examine(self, member: int, are_writes_stalled: bool = False) -> None:
        try:
            if self._node.is_leader:
                await self._examine_follower(member)
            else:
                await self._examine_own_path(member, self._own, are_writes_stalled)
        finally:
            self._asking.remove(member)

    def _start_examining(self, tasks: trio.Nursery, member: int, are_writes_stalled: bool = False) -> None:
        if member not in self._asking:
            self._asking.add(member)
            tasks.start_soon(self._examine, member, are_writes_stalled)

    # The leader's side.

    def _sample_followers(self, tasks: trio.Nursery) -> None:
        status, before = self._node.raft_status(), self._unacknowledged
        followers = [it for it in status.followers if self._node.is_in_contact(it)]
        self._unacknowledged = {
            it.node_id: it.match_index
            for it in followers
            if it.match_index < status.last_index and it.state is not ProgressState.SNAPSHOT
        }
        self._stalled = {
            member for member, index in self._unacknowledged.items() if before.get(member) == index
        }
        broken = self._broken_followers()
        self._probes = {member: probe for member, probe in self._probes.items() if member in broken}
        for it in followers:
            if it.node_id in broken or self._is_suspect(it.node_id):
                self._start_examining(tasks, it.node_id)

    async def _examine_follower(self, follower: int) -> None:
        await self._ask(follower)
        _, due_at = self._probes.get(follower, (False, -math.inf))
        if follower in self._broken_followers() and trio.current_time() >= due_at:
            fault = await self._links.probe(follower, PATIENT_PROBE_S)
            self._probes[follower] = not fault, trio.current_time() + INTERVAL_S

    def _is_suspect(self, follower: int) -> bool:
        """True if entries do not get to a follower, or its regular reports do not arrive."""
        return follower in self._stalled or self._node.health.report_age_s(follower) > REPORT_OVERDUE_S

    def _broken_followers(self) -> dict[int, PathState]:
        return {member: state for member, state in self._states().items() if state.is_broken}

    def _judge(self) -> None:
        node = self._node
        broken = self._broken_followers()
        if not broken:
            self._dispensable = set()
            node.health.note(Ailment.BROKEN_PATH, False)
            return
        followers = {it.node_id: it for it in node.raft_status().followers if node.is_in_contact(it)}
        voters, needed = set(node.voters) - {node.node_id}, majority(len(node.voters)) - 1
        intact = voters & followers.keys() - broken.keys()
        advancing = [it for it in intact if not self._is_suspect(it)]
        # The others' paths may be about to turn out broken too.
        self._dispensable = set(broken) if len(advancing) >= needed else self._dispensable & broken.keys()
        for member in broken:
            node.health.note_report(member, Ailment.BROKEN_PATH.value)
        node.health.note(Ailment.BROKEN_PATH, len(intact) < needed)
        if len(intact) >= needed:
            return
        self._dispensable = set()
        able = [
            member
            for member, state in broken.items()
            if member in voters & followers.keys() and len(voters.intersection(state.reached)) >= needed
        ]
        if able:
            node.step_down(max(able, key=lambda member: followers[member].match_index))

    # A follower's side.

    def _is_broken(self) -> bool:
        own = self._own
        return own.loses_entries or own.loses_writes or self.is_one_way

    def _sample_own_path(self, tasks: trio.Nursery) -> None:
        leader, are_writes_stalled = self._node.soft_state.leader, self._sample_writes()
        if leader is None:
            return
        self._sample_entries(leader)
        self._sample_connection(leader)
        self._node.health.note(Ailment.BROKEN_PATH, self._is_broken())
        if are_writes_stalled or self._is_broken() or not self._links.is_dialled_by(leader):
            self._start_examining(tasks, leader, are_writes_stalled)

    def _sample_entries(self, leader: int) -> None:
        own, received = self._own, self._links.data_bytes_from(leader)
        is_starved = False
        if own.lacking_index:
            status = self._node.raft_status()
            lacks_entry = (status.last_term, status.last_index) < (self._leader[1], own.lacking_index)
            # While this node's disk is behind, the leader's flow control may hold the entry back.
            is_starved = lacks_entry and status.durable_index == status.last_index
        if is_starved and received < own.entry_bytes + PROGRESS_BYTES:
            own.starved_samples += 1
            own.loses_entries |= own.starved_samples >= self._stalled_samples
            own.entry_bytes = min(own.entry_bytes, received)  # a new connection counts from 0
        else:
            own.starved_samples, own.entry_bytes = 0, received

    def _sample_connection(self, leader: int) -> None:
        """Count the samples that find new messages from a leader that cannot be dialed."""
        own = self._own
        if self._links.reaches(leader):
            own.one_way_samples = 0
        elif (traffic := self._links.traffic().get(leader)) is not None:
            own.one_way_samples += traffic.received_bytes != own.heard_bytes
            own.heard_bytes = traffic.received_bytes

    def _sample_writes(self) -> bool:
        """Return True if forwarded writes have waited since the last sample without any reply."""
        is_stalled = False
        for forwarder, before in self.forwarders.items():
            replies = self.forwarders[forwarder] = forwarder()
            is_stalled |= replies is not None and replies == before
        return is_stalled

    async def _examine_own_path(self, leader: int, own: _OwnPath, are_writes_stalled: bool) -> None:
        began_at = trio.current_time()
        has_answered = await self._ask(leader)
        if began_at < own.probe_at and (own.reached is not None or not self._is_broken()):
            return
        # A congested link delays the exchange as much as each step of a probe.
        timeout_s = max(self._timeout_s, probe_timeout_s(has_answered * (trio.current_time() - began_at)))
        was_probed = has_answered and (own.loses_writes or (are_writes_stalled and not self._is_broken()))
        if was_probed:
            await self._probe_leader(leader, own, timeout_s)
        if self._is_broken():
            await self._probe_others(leader, own, timeout_s)
        if was_probed or self._is_broken():
            own.probe_at = trio.current_time() + INTERVAL_S

    async def _probe_leader(self, leader: int, own: _OwnPath, timeout_s: float) -> None:
        """Find out whether writes wait because of the path, or merely for the members' disks."""
        before = own.command_bytes
        if not await self._links.probe(leader, timeout_s):
            own.loses_writes = False
        elif await self._ask(leader):
            is_waiting = any(forwarder() is not None for forwarder in self.forwarders)
            own.loses_writes |= is_waiting and own.command_bytes < before + PROGRESS_BYTES

    async def _probe_others(self, leader: int, own: _OwnPath, timeout_s: float) -> None:
        """Tell the leader which other voters this member can exchange large messages with."""
        reached: list[int] = []

        async def probe(member: int) -> None:
            if await self._links.probe(member, timeout_s):
                own.unreached_at[member] = trio.current_time()
            elif trio.current_time() > own.unreached_at.get(member, -math.inf) + RECOVERY_S:
                reached.append(member)

        async with trio.open_nursery() as probes:
            for member in self._node.voters:
                if member not in (leader, self._node.node_id):
                    probes.start_soon(probe, member)
        own.reached = tuple(reached)
        await self._ask(leader)
