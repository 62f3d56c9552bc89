"""The Alarm method of etcd's Maintenance service. An operator may clear any alarm, but raise only NOSPACE."""

from raftd.duties.alarms import CLUSTER_WIDE, Alarms
from raftd.node.membership import Membership
from raftd.peers.links import PeerLinks
from raftd.services.writes import Writes
from raftd.serving.tls.method_roles import admin_needed
from raftd.shared import errors
from raftd.shared.errors import NotConnected, Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import peer_pb2, rpc_pb2
from raftd.shared.tls.identity import ADMIN_ROLES
from raftd.shared.transport.call import Call

Request = rpc_pb2.AlarmRequest
_GET, _ACTIVATE, _DEACTIVATE = Request.GET, Request.ACTIVATE, Request.DEACTIVATE


class AlarmCalls:
    """Lists, raises and clears alarms for an operator, and passes each change on to the member concerned."""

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
        return self._alarms.space_alarm.quota_bytes

    def raised(self) -> list[rpc_pb2.AlarmMember]:
        """Return the alarms that this node knows of."""
        return [
            *(_alarm_member(member, rpc_pb2.NOSPACE) for member in self._alarms.out_of_space()),
            *(_alarm_member(member, rpc_pb2.CORRUPT) for member in self._alarms.corrupt()),
        ]

    def reported(self) -> list[rpc_pb2.AlarmMember] | None:
        """Like `raised`, but None instead of an empty list if this node has not learned the alarms yet."""
        raised = self.raised()
        return raised if raised or self._alarms.are_known else None

    async def answer(self, request: Request, call: Call) -> list[rpc_pb2.AlarmMember]:
        """Return the active alarms, or those that the request raised or cleared. NOSPACE without a member's
        id is a separate, cluster-wide alarm. Raises Status."""
        await self._alarms.exchange()
        if request.action == _GET:
            # An operator can list and clear a member's own alarms without a quorum.
            if self.reported() is None:
                await self._alarms.until_known(self._writes.deadline(call.deadline))
            return [alarm for alarm in self.raised() if request.alarm in (rpc_pb2.NONE, alarm.alarm)]
        if call.identity is not None and call.identity.role not in ADMIN_ROLES:
            raise admin_needed(call.identity.role)
        member = request.memberID
        is_member = (
            self._membership.cluster.member(member) is not None or member in self._alarms.out_of_space()
        )
        holder = member if is_member else CLUSTER_WIDE
        deadline = self._writes.deadline(call.deadline)
        if request.action == _ACTIVATE and request.alarm == rpc_pb2.NOSPACE:
            await self._set_no_space(holder, deadline, raised=True)
            return [_alarm_member(member, rpc_pb2.NOSPACE)]
        if request.action != _DEACTIVATE:
            text = "raftd: the only alarm that can be raised is NOSPACE"
            raise Status(errors.UNIMPLEMENTED, text, Outcome.NOT_DONE)
        if request.alarm == rpc_pb2.CORRUPT:
            return await self._clear_corrupt(member or self._own_id, deadline)
        if holder not in self._alarms.out_of_space():
            return []
        await self._set_no_space(holder, deadline, raised=False)
        return [_alarm_member(member, rpc_pb2.NOSPACE)] if holder not in self._alarms.out_of_space() else []

    async def _clear_corrupt(self, member: int, deadline: float) -> list[rpc_pb2.AlarmMember]:
        """Clear a member's CORRUPT alarm."""
        if member not in self._alarms.corrupt():
            return []
        try:
            await self._alarms.judge(member, peer_pb2.AGREES, deadline)
        except Status as failed:
            raise self._unreachable(member, failed) from failed
        return [_alarm_member(member, rpc_pb2.CORRUPT)]

    async def _set_no_space(self, member: int, deadline: float, *, raised: bool) -> None:
        """Raise or clear a member's NOSPACE alarm, or the cluster-wide one."""
        if member == CLUSTER_WIDE:
            if raised:
                await self._alarms.raise_cluster_wide()
            else:
                others = [
                    listed.id for listed in self._membership.cluster.members if listed.id != self._own_id
                ]
                await self._alarms.clear_cluster_wide(others)
            return
        if member == self._own_id:
            await self._alarms.set_space_alarm(raised=raised)
            return
        if self._membership.cluster.member(member) is None:
            raise errors.MEMBER_NOT_FOUND.not_done()
        Order = peer_pb2.AlarmRequest
        try:
            await self._links.alarm(
                member, Order(action=Order.ACTIVATE if raised else Order.DEACTIVATE), deadline
            )
        except Status as failed:
            raise self._unreachable(member, failed) from failed
        await self._alarms.exchange()

    def _unreachable(self, member: int, failed: Status) -> Status:
        reason = "there is no connection to it" if isinstance(failed, NotConnected) else failed.text
        # Not UNAVAILABLE, or a proxy would retry until the caller's deadline.
        text = f"raftd: member {self._membership.name_of(member)} does not answer: {reason}"
        return Status(errors.FAILED_PRECONDITION, text, failed.known_outcome)


def _alarm_member(member: int, alarm: rpc_pb2.AlarmType.ValueType) -> rpc_pb2.AlarmMember:
    return rpc_pb2.AlarmMember(memberID=member, alarm=alarm)
