"""Tracks the alarms of all members. The leader refuses new data while a member is out of space, and refuses
all writes while it is unknown which members' data is correct (`raftd.duties.corruption_check`).

Each member monitors its own disk and reports to the leader periodically, and at once on a change. The reply
lists all members with alarms, so that every node can show the alarms and already knows them if it becomes the
leader. Alarms are not in the log: they are local conditions, and applying an entry must not depend on them.

As in etcd, an operator may also raise NOSPACE for member 0. This *cluster-wide* alarm is held by the member
that received the request. The peer protocol calls it "common".

An alarm that an operator has raised ends when the member that holds it restarts.

Each member also has a *verdict* on its data: AGREES with the majority, DIFFERS from it (the member then
refuses reads), or is UNDECIDED because there is no majority (the cluster then refuses writes).
"""

import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

import trio

from raftd import config
from raftd.core.quorum import majority
from raftd.duties.compactor import has_old_versions
from raftd.duties.corrupt_alarm import CorruptAlarm
from raftd.duties.space_alarm import SpaceAlarm, is_exhausted
from raftd.kv.applied import Applied
from raftd.node.health import HealthCondition
from raftd.node.node import Node
from raftd.node.read import Read, read_nothing, run_read
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, RETRY_S
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.shared.tasks.awake_clock import awake_time
from raftd.shared.tasks.clock import current_time
from raftd.store import Space, Store, WriteTransaction

log = get_logger()

_REPORT = peer_pb2.AlarmRequest.TELL
CLUSTER_WIDE: Final = 0
"""The member id of the cluster-wide alarm."""

FIRST_REPORTS_S: Final = ATTEMPT_S / 2
"""How long a leader that has just started waits for the other voters to report their alarms."""


class Alarms:
    """The alarms of all members, as this node knows them. `space_alarm` and `corrupt_alarm` are its own.
    `compacts` means that history is compacted when space runs short."""

    def __init__(
        self, node: Node, links: PeerLinks, store: Store, space_alarm: SpaceAlarm, *, compacts: bool = False
    ) -> None:
        self._compacts = compacts
        self.space_alarm = space_alarm
        self.corrupt_alarm = CorruptAlarm(store)
        self._node = node
        self._links = links
        self._store = store
        self._exchange_lock = trio.Lock()
        """Allows one call to the leader at a time, or an older reply could overwrite a newer one."""
        self._was_out_of_space = False
        self._others_out_of_space: dict[int, float] = {}
        """Other members' NOSPACE alarms, with their expiry times."""
        self._others_reclaiming: dict[int, float] = {}
        """The other members for which writes are stalled while they reclaim space, with expiry times. Known
        only to the leader."""
        self._others_on_reserve: dict[int, float] = {}
        """The other members whose disks are completely full, so that they only have their preallocated
        journal left, with expiry times."""
        self._holds_cluster_wide = False
        """True if this member holds the cluster-wide alarm."""
        self._others_cluster_wide: dict[int, float] = {}
        """The other members that hold the cluster-wide alarm, with expiry times. Known only to the leader."""
        self._others_corrupt: dict[int, float] = {}
        self._others_undecided: dict[int, float] = {}
        """The members whose verdict is UNDECIDED, with expiry times. Known only to the leader."""
        self._reporters: set[int] = set()
        """The members that have reported to this node. It is filled only until `are_known` is true."""
        self._reports_due_at = math.inf
        node.gates.stall_writes(True)  # until the other members' alarms are known
        # An alarm from before a restart must apply to the very first read.
        self._publish_own_verdict()
        node.applier.after_apply.append(self._check_divergence)

    def _check_divergence(self, transaction: WriteTransaction, applied: Applied) -> None:
        """Raise CORRUPT if an entry was inconsistent with the tables. Such an entry is always applied in a
        worker thread, so this may block. The alarm is then durable before the entry is flushed, and in force
        before anything reads the entry's effects."""
        divergence = applied.divergence
        alarm = self.corrupt_alarm
        if divergence is None or alarm.has_diverged or alarm.verdict == peer_pb2.DIFFERS:
            return
        alarm.judge(peer_pb2.UNDECIDED if divergence.is_ahead else peer_pb2.DIFFERS, has_diverged=True)
        self._publish_own_verdict()
        log.error(_AHEAD_EVENT if divergence.is_ahead else _BEHIND_EVENT, reason=divergence.reason)

    def _publish_own_verdict(self) -> None:
        self._node.reads.has_wrong_data = self.corrupt_alarm.verdict == peer_pb2.DIFFERS
        self._node.gates.is_corrupt |= self.corrupt_alarm.has_diverged

    async def run(self) -> None:
        """Monitor the disk and report to the leader, until cancelled. Store errors propagate and stop the
        node."""
        while True:
            changed = self._node.soft_state_changed
            space = await trio.to_thread.run_sync(self._store.space)
            self._check_space(space)
            await self.exchange()
            awaits_reports = not self.are_known and self._node.has_leader
            with trio.move_on_after(RETRY_S if awaits_reports else self.space_alarm.check_after_s(space)):
                await changed.wait()
                if self.are_known and not self._has_any_alarm():
                    # With no alarm to report, let the new leader handle its first writes first.
                    await trio.sleep(RETRY_S)

    def _has_any_alarm(self) -> bool:
        return bool(
            self.out_of_space()
            or self.corrupt()
            or self.space_alarm.is_reclaiming
            or self._node.health.condition
        )

    @property
    def are_known(self) -> bool:
        """False from this node's start until it has heard of the other members' alarms."""
        return self._node.gates.alarms_known.is_set()

    async def until_known(self, deadline: float) -> None:
        """Wait until `are_known`. Raises Status without a quorum, or at the deadline."""
        if not self.are_known:
            with trio.CancelScope(deadline=deadline) as scope, self._node.quorum.cancelling(scope):
                await self._node.gates.alarms_known.wait()
        if not self.are_known:
            raise (errors.TIMEOUT if self._node.has_leader else errors.NO_LEADER).not_done()

    def _has_first_reports(self) -> bool:
        """True if this node is the leader, and has waited long enough for the first reports: either a
        majority including all connected voters has reported, or `FIRST_REPORTS_S` has passed."""
        node = self._node
        now = current_time()
        if not node.is_leader:
            self._reports_due_at = math.inf
            return False
        self._reports_due_at = min(self._reports_due_at, now + FIRST_REPORTS_S)
        silent_voters = set(node.voters) - self._reporters - {node.node_id}
        has_majority = len(node.voters) - len(silent_voters) >= majority(len(node.voters))
        is_complete = has_majority and not any(self._links.connected().get(voter) for voter in silent_voters)
        return is_complete or now >= self._reports_due_at

    def out_of_space(self) -> list[int]:
        """Return the members known to be out of space, and `CLUSTER_WIDE` if that alarm is raised."""
        now = awake_time()
        is_cluster_wide = self._holds_cluster_wide or any(
            until > now for until in self._others_cluster_wide.values()
        )
        members = self._members_with(self.space_alarm.is_raised, self._others_out_of_space)
        return [CLUSTER_WIDE, *members] if is_cluster_wide and CLUSTER_WIDE not in members else members

    def corrupt(self) -> list[int]:
        """Return the members known to have a CORRUPT alarm."""
        return self._members_with(self.corrupt_alarm.is_raised, self._others_corrupt)

    def _members_on_reserve(self) -> list[int]:
        return self._members_with(self.space_alarm.is_on_reserve, self._others_on_reserve)

    def _members_with(self, is_own: bool, others: Mapping[int, float]) -> list[int]:
        """Return the members that have one kind of alarm: this member if `is_own`, and those `others` whose
        entries have not expired."""
        now = awake_time()
        own = [self._node.node_id] if is_own else []
        return sorted([*own, *(member for member, until in others.items() if until > now)])

    async def exchange(self) -> None:
        """Report this member's alarms to the leader, and learn the others'. If the leader does not answer,
        the next periodic report makes up for it."""
        async with self._exchange_lock:
            state = self._node.soft_state
            if state.leader is not None and not self._node.is_leader:
                await self._report(state.leader)
        self._update_gates()

    async def _report(self, leader: int) -> None:
        own_id = self._node.node_id
        try:
            reply = await self._links.alarm(leader, self._own_alarms(), current_time() + ATTEMPT_S)
        except Status as failed:
            log.debug("could not report alarms to the leader", reason=failed.text)
            return
        if not reply.not_leader:
            until = awake_time() + config.ALARM_TTL_S
            self._others_out_of_space = {member: until for member in reply.raised if member != own_id}
            self._others_corrupt = {member: until for member in reply.corrupt if member != own_id}
            self._others_on_reserve = {member: until for member in reply.on_reserve if member != own_id}
            self._others_cluster_wide = {}
            self._node.gates.alarms_known.set()

    def _own_alarms(self) -> peer_pb2.AlarmRequest:
        return peer_pb2.AlarmRequest(
            action=_REPORT,
            sender=self._node.node_id,
            is_raised=self.space_alarm.is_raised,
            is_reclaiming=self.space_alarm.is_reclaiming,
            is_on_reserve=self.space_alarm.is_on_reserve,
            verdict=self.corrupt_alarm.verdict,
            keeps_common=self._holds_cluster_wide,
        )

    async def handle_request(self, request: peer_pb2.AlarmRequest) -> peer_pb2.AlarmReply:
        """Handle another member's alarm call: a report to the leader, or a command for this member's own
        alarm."""
        if request.ends_common:
            was_held = self._holds_cluster_wide
            self._drop_cluster_wide()
            if was_held:
                # An earlier report to the leader may still be in flight, so follow it with a new one.
                await self.exchange()
        if request.action == peer_pb2.AlarmRequest.JUDGE:
            await self._accept_verdict(request.verdict)
        elif request.action != _REPORT:
            await self.set_space_alarm(raised=request.action == peer_pb2.AlarmRequest.ACTIVATE)
        elif not self._node.is_leader:
            return peer_pb2.AlarmReply(not_leader=True)
        else:
            await self._take_report(request)
        self._update_gates()
        return peer_pb2.AlarmReply(
            raised=self.out_of_space(), corrupt=self.corrupt(), on_reserve=self._members_on_reserve()
        )

    async def _take_report(self, request: peer_pb2.AlarmRequest) -> None:
        """On the leader: record the alarms that a member reports."""
        until = awake_time() + config.ALARM_TTL_S
        for alarms, is_raised in (
            (self._others_out_of_space, request.is_raised),
            (self._others_reclaiming, request.is_reclaiming),
            (self._others_on_reserve, request.is_on_reserve),
            (self._others_cluster_wide, request.keeps_common),
            (self._others_corrupt, request.verdict != peer_pb2.AGREES),
            (self._others_undecided, request.verdict == peer_pb2.UNDECIDED),
        ):
            alarms.pop(request.sender, None)
            if is_raised:
                alarms[request.sender] = until
        if not self.are_known:
            self._reporters.add(request.sender)
            self._update_gates()
            # The sender assumes that the reply lists all alarms, so wait for the other reports.
            with trio.move_on_after(FIRST_REPORTS_S):
                await self._node.gates.alarms_known.wait()

    async def judge(self, member: int, verdict: peer_pb2.Verdict.ValueType, deadline: float) -> None:
        """Tell a member, possibly this one, whether its data is correct. That member then raises or clears
        its CORRUPT alarm. Raises Status."""
        if member == self._node.node_id:
            await self._accept_verdict(verdict)
        else:
            request = peer_pb2.AlarmRequest(action=peer_pb2.AlarmRequest.JUDGE, verdict=verdict)
            await self._links.alarm(member, request, deadline)
            await self.exchange()

    async def _accept_verdict(self, verdict: peer_pb2.Verdict.ValueType) -> None:
        # A member that has seen its own data diverge keeps its verdict until it is told that it AGREES.
        keeps_own_verdict = self.corrupt_alarm.has_diverged and verdict != peer_pb2.AGREES
        if verdict != self.corrupt_alarm.verdict and not keeps_own_verdict:
            if self.corrupt_alarm.has_diverged:
                await self._apply_and_flush_entries()
            await trio.to_thread.run_sync(self.corrupt_alarm.judge, verdict)
            emit = log.info if verdict == peer_pb2.AGREES else log.error
            emit(_VERDICT_EVENTS[verdict])
        await self.exchange()

    async def _apply_and_flush_entries(self) -> None:
        """Wait until the entries that are in the log now have been applied and flushed. They were evaluated
        before the divergence was known, so applying one of them later would raise the alarm again."""
        barrier = Read(read_nothing, needs_flush=True, internal=True, deadline=current_time() + ATTEMPT_S)
        barrier.min_applied_index = self._node.last_index
        # An operator must be able to clear the alarm without a quorum. At worst, it is raised again.
        with suppress(Status):
            await run_read(self._node.read, barrier)

    async def set_space_alarm(self, *, raised: bool) -> None:
        """Raise or clear this member's NOSPACE alarm for an operator, and report that to the leader if it is
        reachable. The alarm stays raised while the disk is full."""
        space = await trio.to_thread.run_sync(self._store.space)
        self.space_alarm.used_bytes = space.used_bytes
        self.space_alarm.set_manually(raised=raised)
        self._check_space(space)
        await self.exchange()

    async def raise_cluster_wide(self) -> None:
        """Raise the cluster-wide alarm, which this member then holds."""
        self._holds_cluster_wide = True
        await self.exchange()

    async def clear_cluster_wide(self, others: Iterable[int]) -> None:
        """Clear the cluster-wide alarm, on this member and on all `others`."""
        self._drop_cluster_wide()
        deadline = current_time() + ATTEMPT_S
        async with trio.open_nursery() as nursery:
            for member in others:
                nursery.start_soon(self._clear_cluster_wide_at, member, deadline)
        await self.exchange()

    async def _clear_cluster_wide_at(self, member: int, deadline: float) -> None:
        report = self._own_alarms()
        report.ends_common = True
        try:
            await self._links.alarm(member, report, deadline)
        except Status as failed:
            log.debug("could not clear an alarm on a member", reason=failed.text)

    def _drop_cluster_wide(self) -> None:
        self._holds_cluster_wide = False
        self._others_cluster_wide.clear()
        self._others_out_of_space.pop(CLUSTER_WIDE, None)

    def can_compact(self, space: Space) -> bool:
        """True if a running or an automatic compaction may still free some of this member's space."""
        is_running = not self._node.tables.is_compaction_flushed
        return is_running or (self._compacts and has_old_versions(self._node, self._store, space))

    def write_refused(self, space: Space) -> None:
        """See `SpaceAlarm.write_refused`."""
        self.space_alarm.write_refused(space, current_time())
        self._check_space(space)

    def _check_space(self, space: Space) -> None:
        # While some space is left, a slow member counts as healthy, because it has time to catch up.
        can_wait = not is_exhausted(space)
        self.space_alarm.update(
            space,
            current_time(),
            can_compact=self.can_compact(space),
            is_dispensable=self._node.health.is_dispensable(self._node.node_id, counts_slow=can_wait),
        )
        self._node.health.note(HealthCondition.FULL_DISK, self.space_alarm.is_disk_full)
        self._update_gates()
        if self.space_alarm.is_raised is not self._was_out_of_space:
            self._was_out_of_space = self.space_alarm.is_raised
            sizes = {
                "used": space.used_bytes,
                "quota": self.space_alarm.quota_bytes,
                "free": space.free_bytes,
            }
            if self.space_alarm.is_raised:
                log.warning("this member is out of space: the cluster is rejecting new data", **sizes)
            else:
                log.info("this member has enough space again", **sizes)

    def _update_gates(self) -> None:
        """Make the node's handling of writes and reads follow the known alarms."""
        node = self._node
        verdict = self.corrupt_alarm.verdict
        if not self.are_known and self._has_first_reports():
            node.gates.alarms_known.set()
        # Learners do not count: they can still be replaced by a node with more space.
        node.gates.lacks_space = not {CLUSTER_WIDE, *node.voters}.isdisjoint(self.out_of_space())
        node.reserve.set_in_use(not set(node.voters).isdisjoint(self._members_on_reserve()))
        reclaiming = self._members_with(self.space_alarm.is_reclaiming, self._others_reclaiming)
        node.gates.stall_writes(not self.are_known or not set(node.voters).isdisjoint(reclaiming))
        node.gates.is_corrupt = bool(
            self._members_with(verdict == peer_pb2.UNDECIDED, self._others_undecided)
        )
        self._publish_own_verdict()


_VERDICT_EVENTS: Final = {
    peer_pb2.AGREES: "this member's data is considered correct again",
    peer_pb2.DIFFERS: (
        "this member's data differs from the other members': it will not serve reads until it has fetched "
        "their data"
    ),
    peer_pb2.UNDECIDED: (
        "the members' data differs, and there is no majority that agrees: the cluster is rejecting writes"
    ),
}
_BEHIND_EVENT: Final = (
    "this member is missing writes that a previous leader had: it will not serve clients until it has "
    "fetched the data from a member that has no CORRUPT alarm. If `clientctl alarm list` shows all members, "
    "restore a backup, or accept the loss with `clientctl alarm disarm`"
)
_AHEAD_EVENT: Final = (
    "this member has writes that the leader is missing, and may have acknowledged them: the cluster is "
    "rejecting writes. Run `clientctl snapshot save --consistency s` against this member. Then either "
    "restore that snapshot to keep this member's data, or run `clientctl member replace` for this member to "
    "keep the other members' data"
)
