"""GET /health, as etcd answers it: for balancers and for `curl`."""

from urllib.parse import parse_qs

import trio

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.services.alarms import Alarms
from raftd.shared import errors, rpc_pb2
from raftd.shared.errors import Status
from raftd.shared.front.kv import KV
from raftd.shared.gateway.calls import own_call
from raftd.shared.gateway.encoding import compact


class HealthPage:
    """Healthy means: a leader is known, there is no alarm except those that `exclude` names, and a read
    succeeds."""

    def __init__(self, table: LeaderTable, kv: KV, alarms: Alarms) -> None:
        self._table = table
        self._kv = kv
        self._alarms = alarms

    async def page(self, query: bytes) -> tuple[int, str]:
        """Return HTTP status and body."""
        asked = parse_qs(query.decode("latin-1"))
        serializable = asked.get("serializable", ["false"])[-1] == "true"
        reason = await self._why_not(serializable, set(asked.get("exclude", [])))
        healthy = "false" if reason else "true"
        return 503 if reason else 200, compact({"health": healthy, "reason": reason})

    async def _why_not(self, serializable: bool, excluded: set[str]) -> str:
        if not serializable and self._table.leader is None:
            return "RAFT NO LEADER"
        deadline = trio.current_time() + config.HEALTH_TIMEOUT_S
        try:
            if not serializable:
                for _, name in await self._alarms.raised(deadline):
                    if name not in excluded:
                        return f"ALARM {name}"
            request = rpc_pb2.RangeRequest(key=b"health", serializable=serializable, keys_only=True)
            call = own_call("http:health", deadline)
            await self._kv.range(request.SerializeToString(), call)
        except Status as status:
            if (status.code, status.text) == errors.USER_EMPTY:
                return ""  # a node has answered: authentication is on, and this page is nobody
            return f"RANGE ERROR:{status.text}"
        return ""
