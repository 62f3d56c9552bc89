"""A node's health checks and metrics, served over HTTP."""

from collections.abc import Collection, Iterator, Mapping

import trio
from prometheus_client import Metric

from raftd.monitoring.liveness import why_not_alive
from raftd.monitoring.metrics import NodeMetrics, disk_metrics
from raftd.node.health import HealthCondition
from raftd.node.membership import Membership
from raftd.node.node import Node
from raftd.node.read import Read, read_nothing, run_read
from raftd.serving.process.monitoring import SERIALIZABLE_READ, Check, Monitoring
from raftd.shared import errors
from raftd.shared.limits import ATTEMPT_S
from raftd.store import MemberRole, Store


class NodeMonitoring:
    """The monitoring pages of one process. There is no node until the cluster has formed and `show` is
    called. Each check returns the reason why it fails, or an empty string if it passes."""

    def __init__(self, store: Store, hosts: Collection[str] = ()) -> None:
        self._store = store
        self._node: Node | None = None
        self._metrics: NodeMetrics | None = None
        self._membership: Membership | None = None
        live: Mapping[str, Check] = {
            "progress": self._progress,
            SERIALIZABLE_READ: self._serializable_read,
        }
        self.pages = Monitoring(
            live=live,
            ready={
                **live,
                "linearizable_read": self._linearizable_read,
                "data_corruption": self._data_corruption,
                "network_paths": self._network_paths,
                "joined": self._joined,
                "not_standing_aside": self._in_rotation,
                "not_stopping": self._not_stopping,
            },
            collect=self._collect,
            collect_in_thread=lambda: disk_metrics(store),
            alarms=self._alarms,
            hosts=hosts,
        )

    def show(self, node: Node, metrics: NodeMetrics, membership: Membership) -> None:
        self._node, self._metrics, self._membership = node, metrics, membership

    async def _alarms(self) -> list[str]:
        if (node := self._node) is None:
            return []
        if node.has_leader:
            with trio.move_on_after(ATTEMPT_S):
                await node.gates.alarms_known.wait()
        alarms = {"NOSPACE": node.gates.lacks_space, "CORRUPT": node.gates.is_corrupt or node.has_wrong_data}
        return [name for name, is_raised in alarms.items() if is_raised]

    async def _progress(self) -> str:
        return why_not_alive(self._store, self._node)

    async def _serializable_read(self) -> str:
        return await self._read(linearizable=False) if self._node else ""

    async def _data_corruption(self) -> str:
        return errors.WRONG_DATA.text if self._node and self._node.has_wrong_data else ""

    async def _linearizable_read(self) -> str:
        if self._node is None:
            return "the cluster has not formed yet"
        if self._node.soft_state.leader is None:
            return errors.NO_LEADER.text
        return await self._read(linearizable=True)

    async def _read(self, *, linearizable: bool) -> str:
        assert self._node is not None
        read = Read(read_nothing, linearizable=linearizable, internal=True)
        await run_read(self._node.read, read)
        return ""

    async def _network_paths(self) -> str:
        """Fail if this member has a broken network path. Such a member may still serve reads, and may have to
        stay in rotation, but its writes fail."""
        is_broken = self._node and self._node.health.is_stalled
        return f"the member {HealthCondition.BROKEN_PATH.value}" if is_broken else ""

    async def _joined(self) -> str:
        """Fail until a new or replaced member is a voter, so that a rolling operation waits for its
        promotion."""
        me = self._membership and self._membership.cluster.member(self._store.identity.member_id)
        return "the member is not a voter yet" if me and me.role is MemberRole.JOINING else ""

    async def _in_rotation(self) -> str:
        node = self._node
        is_out = node and (node.is_out_of_rotation or node.refuses_clients)
        return f"the member {node.out_of_rotation_reason}" if node and is_out else ""

    async def _not_stopping(self) -> str:
        return "the node is shutting down" if self._node and self._node.is_leaving else ""

    def _collect(self) -> Iterator[Metric]:
        if self._metrics is not None:
            yield from self._metrics.families()
