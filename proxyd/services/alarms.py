"""The alarms of the cluster, for /health and the status page."""

from typing import Final

import trio
from google.protobuf.message import DecodeError

from proxyd import config
from proxyd.cluster.leader_table import HEALTHY, LeaderTable
from proxyd.routing.unary_calls import Nodes
from raftd.shared import rpc_pb2
from raftd.shared.errors import Status
from raftd.shared.gateway.calls import own_call

_ALARM: Final = rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"].methods_by_name["Alarm"]
_NAMES: Final[dict[int, str]] = {number: name for name, number in rpc_pb2.AlarmType.items()}


class Alarms:
    """Asks the leader. With authentication on that call needs a user, and a proxy is none: then it goes by
    the alarms that nodes report with each heartbeat."""

    def __init__(self, table: LeaderTable, nodes: Nodes) -> None:
        self._table = table
        self._nodes = nodes

    async def raised(self) -> list[tuple[int, str]] | None:
        """Return the member and the name of each alarm, such as NOSPACE; None if they are unknown."""
        if self._table.leader is None:
            return None
        raised = self._reported() if self._table.has_users else await self._asked()
        if raised is None:
            return None
        return [(member, _NAMES.get(alarm, str(alarm))) for member, alarm in raised]

    def _reported(self) -> list[tuple[int, int]] | None:
        """Prefer the leader's report. Followers lag a little, but the leader's release may not report any."""
        now = trio.current_time()
        for view in sorted(self._table.live_nodes(), key=lambda view: view.member_id != view.leader):
            if view.alarms is not None and self._table.health(view, now) == HEALTHY:
                return [(it.member_id, it.alarm) for it in view.alarms.raised]
        return None

    async def _asked(self) -> list[tuple[int, int]] | None:
        call = own_call("http:alarms", trio.current_time() + config.ALARMS_TIMEOUT_S)
        try:
            reply = rpc_pb2.AlarmResponse.FromString(await self._nodes.ask_leader(_ALARM, b"", call))
        except (Status, DecodeError):
            return self._reported()
        return [(it.memberID, it.alarm) for it in reply.alarms]
