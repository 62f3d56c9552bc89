"""The alarms of all members, which the leader has to know: it refuses new data while one of them lacks space,
and all writes while nobody can tell which members' data are right (`raftd.duties.corruption_check`).

Each member watches its own disk and tells the leader again and again, and at once when it changes. The
reply names all members that have alarms, so that each node can show them, and is prepared when it leads.
There is nothing of it in the log: what a member lacks is its own matter, and applying an entry must not
depend on it. Releases that do not know the call have no alarms.

An operator may also raise NOSPACE for member 0, as in etcd. The member that was asked keeps this alarm."""

from collections.abc import Iterable, Mapping
from typing import Final

import trio

from raftd import config
from raftd.duties.corrupt_alarm import CorruptAlarm
from raftd.duties.space_alarm import SpaceAlarm
from raftd.kv.schema.log_entry import Applied
from raftd.node.node import Node
from raftd.peers.links import PeerLinks
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.store import Space, Store, WriteTransaction

log = get_logger()

_TELL = peer_pb2.AlarmRequest.TELL
NOBODY: Final = 0
"""The member of an alarm that was raised without one."""

NO_SUCH_CALL = (errors.UNIMPLEMENTED, errors.PERMISSION_DENIED)
"""Answers of releases without alarms, the second one with TLS. They log each such call as refused."""


class Alarms:
    """`own` is this member's alarm NOSPACE, `own_data` its alarm CORRUPT."""

    def __init__(self, node: Node, links: PeerLinks, store: Store, own: SpaceAlarm) -> None:
        self.own = own
        self.own_data = CorruptAlarm(store)
        self._node = node
        self._links = links
        self._store = store
        self._exchanging = trio.Lock()
        """One call at a time, or an older answer could replace a newer one."""
        self._was_raised = False
        self._others: dict[int, float] = {}
        """Until when the alarms of other members count."""
        self._keeps_common = False
        """True if this member keeps the alarm of `NOBODY`."""
        self._others_common: dict[int, float] = {}
        """Until when those count that other members keep. Only the leader is told who does."""
        self._others_corrupt: dict[int, float] = {}
        self._undecided: dict[int, float] = {}
        """Likewise of those of whose data nobody knows if they are right. Only the leader is told."""
        self._older_leader = (0, 0)
        """The last leader whose release does not know the call, and its term."""
        # What was known before a restart counts for the first read after it.
        self._show_own_data()
        node.after_apply.append(self._check_divergence)

    def _check_divergence(self, transaction: WriteTransaction, applied: Applied) -> None:
        """Raise CORRUPT if an entry did not fit the tables. Runs on the apply thread, so that the alarm is
        durable before the entry is flushed, and is in force before anything reads its effects."""
        divergence, alarm = applied.divergence, self.own_data
        if divergence is None or alarm.has_diverged or alarm.verdict == peer_pb2.DIFFERS:
            return
        alarm.judge(peer_pb2.UNDECIDED if divergence.is_ahead else peer_pb2.DIFFERS, has_diverged=True)
        self._show_own_data()
        log.error(_AHEAD_EVENT if divergence.is_ahead else _BEHIND_EVENT, reason=divergence.reason)

    def _show_own_data(self) -> None:
        self._node.reads.has_wrong_data = self.own_data.verdict == peer_pb2.DIFFERS
        self._node.is_corrupt |= self.own_data.has_diverged

    async def run(self) -> None:
        """Watch the disk, and tell the leader, until cancelled. Raises the errors of the store, which end the
        node."""
        while True:
            changed = self._node.soft_state_changed
            space = await trio.to_thread.run_sync(self._store.space)
            self._judge(space)
            await self.exchange()
            with trio.move_on_after(self.own.check_after_s(space)):
                await changed.wait()

    def raised(self) -> list[int]:
        """Return the members that lack space, as far as this node knows; `NOBODY` if that alarm is raised."""
        now = trio.current_time()
        is_common = self._keeps_common or any(until > now for until in self._others_common.values())
        members = self._with_own(self.own.is_raised, self._others)
        return [NOBODY, *members] if is_common and NOBODY not in members else members

    def corrupt(self) -> list[int]:
        """Return the members whose data differ from others', as far as this node knows."""
        return self._with_own(self.own_data.is_raised, self._others_corrupt)

    def _with_own(self, is_own: bool, others: Mapping[int, float]) -> list[int]:
        now = trio.current_time()
        own = [self._node.raft.node_id] if is_own else []
        return sorted([*own, *(member for member, until in others.items() if until > now)])

    async def exchange(self) -> None:
        """Tell the leader of this member's alarm, and learn of the others'. A leader that does not answer is
        told again soon."""
        async with self._exchanging:
            state = self._node.soft_state
            if state.leader is not None and not self._node.leads:
                await self._tell(state.leader, state.term)
        self._show()

    async def _tell(self, leader: int, term: int) -> None:
        if (leader, term) == self._older_leader:
            return
        own_id = self._node.raft.node_id
        told = self._own_alarms()
        try:
            reply = await self._links.alarm(leader, told, trio.current_time() + config.ALARM_CALL_S)
            if told.keeps_common and not reply.not_leader and NOBODY not in reply.raised:
                # An earlier release leads, which knows only members' own alarms.
                self._keeps_common = False
                self.own.order(raised=True)
                told = self._own_alarms()
                reply = await self._links.alarm(leader, told, trio.current_time() + config.ALARM_CALL_S)
        except Status as failed:
            if failed.code in NO_SUCH_CALL:
                self._older_leader = leader, term
            log.debug("the leader was not told about the alarms", reason=failed.text)
            return
        if not reply.not_leader:
            until = trio.current_time() + config.ALARM_KEPT_S
            self._others = {member: until for member in reply.raised if member != own_id}
            self._others_corrupt = {member: until for member in reply.corrupt if member != own_id}
            self._others_common = {}

    def _own_alarms(self) -> peer_pb2.AlarmRequest:
        return peer_pb2.AlarmRequest(
            action=_TELL,
            sender=self._node.raft.node_id,
            is_raised=self.own.is_raised,
            verdict=self.own_data.verdict,
            keeps_common=self._keeps_common,
        )

    async def take(self, request: peer_pb2.AlarmRequest) -> peer_pb2.AlarmReply:
        """Answer another member: as the leader that is told, or as the member whose alarm is meant."""
        if request.ends_common:
            was_kept = self._keeps_common
            self._forget_common()
            if was_kept:
                # What the leader was told a moment ago may arrive there after this order.
                await self.exchange()
        if request.action == peer_pb2.AlarmRequest.JUDGE:
            await self._take_verdict(request.verdict)
        elif request.action != _TELL:
            await self.order(raised=request.action == peer_pb2.AlarmRequest.ACTIVATE)
        elif not self._node.leads:
            return peer_pb2.AlarmReply(not_leader=True)
        else:
            until = trio.current_time() + config.ALARM_KEPT_S
            for alarms, is_raised in (
                (self._others, request.is_raised),
                (self._others_common, request.keeps_common),
                (self._others_corrupt, request.verdict != peer_pb2.AGREES),
                (self._undecided, request.verdict == peer_pb2.UNDECIDED),
            ):
                alarms.pop(request.sender, None)
                if is_raised:
                    alarms[request.sender] = until
        self._show()
        return peer_pb2.AlarmReply(raised=self.raised(), corrupt=self.corrupt())

    async def judge(self, member: int, verdict: peer_pb2.Verdict.ValueType, deadline: float) -> None:
        """Tell a member, this one or another, whether its data are right: so its alarm CORRUPT is raised or
        cleared. Raises Status."""
        if member == self._node.raft.node_id:
            await self._take_verdict(verdict)
        else:
            told = peer_pb2.AlarmRequest(action=peer_pb2.AlarmRequest.JUDGE, verdict=verdict)
            await self._links.alarm(member, told, deadline)
            await self.exchange()

    async def _take_verdict(self, verdict: peer_pb2.Verdict.ValueType) -> None:
        is_overruled = self.own_data.has_diverged and verdict != peer_pb2.AGREES
        if verdict != self.own_data.verdict and not is_overruled:
            await trio.to_thread.run_sync(self.own_data.judge, verdict)
            tell = log.info if verdict == peer_pb2.AGREES else log.error
            tell(_EVENTS[verdict])
        await self.exchange()

    async def order(self, *, raised: bool) -> None:
        """Raise or clear this member's alarm for an operator. When this returns, the leader knows of it, if
        it can be reached. An alarm stays raised while there is too little space."""
        space = await trio.to_thread.run_sync(self._store.space)
        self.own.order(raised=raised)
        self._judge(space)
        await self.exchange()

    async def raise_common(self) -> None:
        """Raise the alarm of `NOBODY`, which this member keeps from now on."""
        self._keeps_common = True
        await self.exchange()

    async def end_common(self, others: Iterable[int]) -> None:
        """Clear the alarm of `NOBODY`, whichever of the `others` keeps it."""
        self._forget_common()
        deadline = trio.current_time() + config.ALARM_CALL_S
        async with trio.open_nursery() as nursery:
            for member in others:
                nursery.start_soon(self._end_common_at, member, deadline)
        await self.exchange()

    async def _end_common_at(self, member: int, deadline: float) -> None:
        told = self._own_alarms()
        told.ends_common = True
        try:
            await self._links.alarm(member, told, deadline)
        except Status as failed:
            log.debug("a member was not told that an alarm has ended", reason=failed.text)

    def _forget_common(self) -> None:
        self._keeps_common = False
        self._others_common.clear()
        self._others.pop(NOBODY, None)

    def _judge(self, space: Space) -> None:
        self.own.judge(space)
        self._show()
        if self.own.is_raised is not self._was_raised:
            self._was_raised = self.own.is_raised
            tell, event = (
                (log.warning, "this member lacks space: the cluster takes no new data")
                if self._was_raised
                else (log.info, "this member has enough space again")
            )
            tell(event, used=space.used_bytes, quota=self.own.quota_bytes, free=space.free_bytes)

    def _show(self) -> None:
        node, verdict = self._node, self.own_data.verdict
        # A learner may still be replaced by a node with more space.
        node.lacks_space = not {NOBODY, *node.raft.voters}.isdisjoint(self.raised())
        node.is_corrupt = bool(self._with_own(verdict == peer_pb2.UNDECIDED, self._undecided))
        self._show_own_data()


_EVENTS: Final = {
    peer_pb2.AGREES: "this member's data count as right again",
    peer_pb2.DIFFERS: "this member's data differ from the others': it answers no reads, and gets their data",
    peer_pb2.UNDECIDED: "the members' data differ, and no majority agrees: the cluster takes no writes",
}
_BEHIND_EVENT: Final = (
    "this member lacks writes that a leader had: it serves no clients until it has fetched the data of a "
    "member without the alarm CORRUPT. If `clientctl alarm list` names all members, restore a backup, or "
    "accept the loss with `clientctl alarm disarm`"
)
_AHEAD_EVENT: Final = (
    "this member has writes that the leader lacks, and may have acknowledged them: the cluster takes no "
    "writes. Run `clientctl snapshot save` at this member; then restore that snapshot to keep its data, or "
    "run `clientctl member replace` for it to keep the others'"
)
