"""The method Alarm of etcd's Maintenance service. An operator may clear every alarm, and raise NOSPACE."""

from raftd.duties.alarms import NOBODY, Alarms
from raftd.node.membership import Membership
from raftd.peers.links import PeerLinks
from raftd.services.writes import Writes
from raftd.shared import errors
from raftd.shared.errors import NOT_DONE_OUTCOME, Status
from raftd.shared.pb import peer_pb2, rpc_pb2
from raftd.shared.transport.call import Call
from raftd.shared.transport.tls.identity import ADMIN_ROLES
from raftd.shared.transport.tls.method_roles import admin_needed

Request = rpc_pb2.AlarmRequest
_GET, _ACTIVATE, _DEACTIVATE = Request.GET, Request.ACTIVATE, Request.DEACTIVATE


class AlarmCalls:
    def __init__(
        self, alarms: Alarms, links: PeerLinks, membership: Membership, writes: Writes, own_id: int
    ) -> None:
        self._alarms = alarms
        self._links = links
        self._membership = membership
        self._writes = writes
        self._own_id = own_id

    @property
    def quota_bytes(self) -> int:
        return self._alarms.own.quota_bytes

    def raised(self) -> list[rpc_pb2.AlarmMember]:
        """Return the alarms that this node knows."""
        return [
            *(_of(member, rpc_pb2.NOSPACE) for member in self._alarms.raised()),
            *(_of(member, rpc_pb2.CORRUPT) for member in self._alarms.corrupt()),
        ]

    async def answer(self, request: Request, call: Call) -> list[rpc_pb2.AlarmMember]:
        """Return the alarms that are raised, or those that the request has raised or cleared. NOSPACE without
        a member is an alarm of its own. Raises Status."""
        await self._alarms.exchange()
        if request.action == _GET:
            return [it for it in self.raised() if request.alarm in (rpc_pb2.NONE, it.alarm)]
        if call.identity is not None and call.identity.role not in ADMIN_ROLES:
            raise admin_needed(call.identity.role)
        member = request.memberID
        deadline = self._writes.deadline(call.deadline)
        if request.action == _ACTIVATE and request.alarm == rpc_pb2.NOSPACE:
            await self._order(member, deadline, raised=True)
            return [_of(member, rpc_pb2.NOSPACE)]
        if request.action != _DEACTIVATE:
            text = "raftd: the only alarm that can be raised is NOSPACE"
            raise Status(errors.UNIMPLEMENTED, text, NOT_DONE_OUTCOME)
        if request.alarm == rpc_pb2.CORRUPT:
            return await self._count_as_right(member or self._own_id, deadline)
        if member not in self._alarms.raised():
            return []
        await self._order(member, deadline, raised=False)
        return [_of(member, rpc_pb2.NOSPACE)] if member not in self._alarms.raised() else []

    async def _count_as_right(self, member: int, deadline: float) -> list[rpc_pb2.AlarmMember]:
        """Clear the alarm CORRUPT of a member."""
        if member not in self._alarms.corrupt():
            return []
        try:
            await self._alarms.judge(member, peer_pb2.AGREES, deadline)
        except Status as failed:
            raise self._unanswered(member, failed) from failed
        return [_of(member, rpc_pb2.CORRUPT)]

    async def _order(self, member: int, deadline: float, *, raised: bool) -> None:
        """Have a member raise or clear its own alarm; or do it for that of nobody."""
        if member == NOBODY:
            if raised:
                await self._alarms.raise_common()
            else:
                others = [it.id for it in self._membership.cluster.members if it.id != self._own_id]
                await self._alarms.end_common(others)
            return
        if member == self._own_id:
            await self._alarms.order(raised=raised)
            return
        if self._membership.cluster.member(member) is None:
            raise Status(*errors.MEMBER_NOT_FOUND, outcome=NOT_DONE_OUTCOME)
        Order = peer_pb2.AlarmRequest
        try:
            await self._links.alarm(
                member, Order(action=Order.ACTIVATE if raised else Order.DEACTIVATE), deadline
            )
        except Status as failed:
            raise self._unanswered(member, failed) from failed
        await self._alarms.exchange()

    def _unanswered(self, member: int, failed: Status) -> Status:
        # Without a connection the links speak of the leader, which is what they are asked for most.
        is_away = (failed.code, failed.text) == errors.LEADER_CHANGED
        reason = "there is no connection to it" if is_away else failed.text
        # Not UNAVAILABLE: a proxy would ask again until the caller's time is over.
        text = f"raftd: member {self._membership.name_of(member)} does not answer: {reason}"
        return Status(errors.FAILED_PRECONDITION, text, failed.outcome)


def _of(member: int, alarm: rpc_pb2.AlarmType.ValueType) -> rpc_pb2.AlarmMember:
    return rpc_pb2.AlarmMember(memberID=member, alarm=alarm)
