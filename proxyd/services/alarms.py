"""The alarms of the cluster, for /health and the status page."""

from typing import Final

from google.protobuf.message import DecodeError

from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.failover import pause
from proxyd.routing.unary_calls import Nodes
from raftd.serving.transport.local_calls import own_call
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.pb import rpc_pb2
from raftd.shared.tasks.clock import current_time

_ALARM: Final = rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"].methods_by_name["Alarm"]
_NAMES: Final[dict[int, str]] = {number: name for name, number in rpc_pb2.AlarmType.items()}
ASK_LEADER_S: Final = ATTEMPT_S / 2
"""How long a health check waits for the alarms of a leader."""


class Alarms:
    """Gets the alarms from the leader. With authentication enabled, that call needs a user's credentials,
    which the proxy does not have. In that case, and without a leader, this class uses the alarms that nodes
    report in their heartbeats."""

    def __init__(self, table: LeaderTable, nodes: Nodes) -> None:
        self._table = table
        self._nodes = nodes

    async def raised(self) -> list[tuple[int, str]] | None:
        """Return the member and the name of each alarm, such as NOSPACE; None if they are unknown."""
        can_ask = self._table.leader is not None and not self._table.has_users
        raised = await self._ask_leader() if can_ask else await self._await_report()
        if raised is None:
            return None
        return [(member, _NAMES.get(alarm, str(alarm))) for member, alarm in raised]

    async def _await_report(self) -> list[tuple[int, int]] | None:
        """Return the alarms in the leader table. Wait briefly for them, because a node that has just started
        reports its leader a moment before its alarms."""
        deadline = current_time() + ASK_LEADER_S
        while self._table.has_leader and self._reported() is None and current_time() < deadline:
            await pause(self._table, deadline)
        return self._reported()

    def _reported(self) -> list[tuple[int, int]] | None:
        alarms = self._table.alarms(current_time())
        return None if alarms is None else [(alarm.member_id, alarm.alarm) for alarm in alarms.raised]

    async def _ask_leader(self) -> list[tuple[int, int]] | None:
        call = own_call(current_time() + ASK_LEADER_S)
        try:
            reply = rpc_pb2.AlarmResponse.FromString(await self._nodes.ask_leader(_ALARM, b"", call))
        except Status, DecodeError:
            return self._reported()
        return [(alarm.memberID, alarm.alarm) for alarm in reply.alarms]
