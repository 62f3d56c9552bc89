"""A proxy's health checks and metrics, served over HTTP.

Metrics use the names of etcd's grpc-proxy where the meaning is the same. The proxy's components keep plain
counters, which are converted to metrics on each scrape.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from importlib import metadata

from prometheus_client import Metric

from proxyd.cluster.leader_table import NodeHealth
from proxyd.options import ProxyConfiguration
from proxyd.pages.keys_page import KeysPage
from proxyd.pages.status_page import StatusPage
from proxyd.proxy import Proxy
from raftd.serving.process.metrics import counter, counters, gauge, gauges, histogram, of_security, of_traffic
from raftd.serving.process.monitoring import CHECK_TIMEOUT_S, SERIALIZABLE_READ, Check, Monitoring
from raftd.serving.transport.local_calls import invoke, own_call
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.tasks.clock import current_time


class ProxyMonitoring:
    """Builds `pages`, the HTTP endpoints of one proxy: health checks, metrics and the web pages. Each check
    returns the reason why it fails, or an empty string if it passes."""

    def __init__(
        self,
        proxy: Proxy,
        why_not_alive: Callable[[], str],
        is_stopping: Callable[[], bool],
        configuration: ProxyConfiguration | None = None,
    ) -> None:
        self._proxy = proxy
        self._why_not_alive = why_not_alive
        self._is_stopping = is_stopping
        live = {"progress": self._progress}
        ready: dict[str, Check] = {
            **live,
            SERIALIZABLE_READ: partial(self._read, serializable=True),
            "linearizable_read": partial(self._read, serializable=False),
            "network_paths": self._network_paths,
            "not_stopping": self._not_stopping,
        }
        may_change = configuration is not None and configuration.page_may_change
        pages = {**StatusPage(proxy).pages(), **KeysPage(proxy, may_change=may_change).pages()}
        hosts = () if configuration is None else configuration.allowed_hosts
        self.pages = Monitoring(live, ready, self._collect, alarms=self._alarms, pages=pages, hosts=hosts)

    async def _alarms(self) -> list[str]:
        return [name for _, name in await self._proxy.alarms.raised() or ()]

    async def _progress(self) -> str:
        return self._why_not_alive()

    async def _network_paths(self) -> str:
        """Fail if no node would take a write, although small reads may succeed."""
        table = self._proxy.table
        if table.leader is None or table.reaches_leader or table.write_address() != table.leader_address():
            return ""
        return "calls are not reaching the leader or any follower"

    async def _not_stopping(self) -> str:
        return "proxyd is shutting down" if self._is_stopping() else ""

    async def _read(self, *, serializable: bool) -> str:
        table = self._proxy.table
        if table.leader is None and not (serializable and table.live_nodes()):
            return table.no_endpoint or errors.NO_LEADER.text
        call = own_call(current_time() + CHECK_TIMEOUT_S)
        request = rpc_pb2.RangeRequest(key=b"health", keys_only=True, serializable=serializable)
        try:
            await invoke(self._proxy.anonymous.kv.range, request.SerializeToString(), call)
        except Status as status:
            # With authentication on, this refusal shows that a node answers.
            if not errors.USER_EMPTY.matches(status):
                raise
        return ""

    def _collect(self) -> Iterator[Metric]:
        yield from self._cluster()
        counts = self._proxy.counters()
        yield from self._traffic(counts)
        yield from self._watches(counts)
        yield from of_security(counts)
        yield from of_traffic(self._proxy.admission)

    def _cluster(self) -> Iterator[Metric]:
        table, now = self._proxy.table, current_time()
        version = {metadata.version("raftd"): 1.0}
        yield gauges(
            "proxyd_version", "Always 1; the label is the version of this program.", "version", version
        )
        yield gauge("proxyd_has_leader", "Whether a leader is known.", table.leader is not None)
        yield counter("proxyd_leader_changes_seen_total", "Leader changes seen.", table.leader_changes)
        healthy = {
            view.member_id for view in table.live_nodes() if table.health(view, now) is NodeHealth.HEALTHY
        }
        nodes = {member.name: float(member.id in healthy) for member in table.members}
        yield gauges(
            "proxyd_node_healthy", "Whether the node follows the leader and is keeping up.", "node", nodes
        )
        views = {table.name_of(view.member_id): view for view in table.live_nodes()}
        trips = {name: view.round_trip_s for name, view in views.items() if view.round_trip_s is not None}
        about = (
            "The shortest round-trip time to the node in the last five minutes, or in the last few seconds "
            "while the node is slow."
        )
        yield gauges("proxyd_node_round_trip_seconds", about, "node", trips)
        nearest = {name: float(view in table.nearest) for name, view in views.items()}
        yield gauges("proxyd_node_nearest", "Whether reads and watches go to the node.", "node", nearest)
        reads = {table.name_of(member.id): table.reads_by_member[member.id] for member in table.members}
        yield counters("proxyd_node_reads_total", "Reads that the node has answered.", "node", reads)

    def _traffic(self, counts: Mapping[str, int]) -> Iterator[Metric]:
        traffic = self._proxy.admission.traffic
        yield counter(
            "proxyd_reads_by_followers_total", "Reads sent to followers.", counts["reads_by_followers"]
        )
        yield counter("proxyd_reads_by_leader_total", "Reads sent to the leader.", counts["reads_by_leader"])
        yield counter("proxyd_reads_moved_total", "Reads retried on another node.", counts["reads_moved"])
        yield counter("proxyd_writes_total", "Writes completed for unary calls.", counts["writes"])
        yield counter(
            "proxyd_commands_relayed_total",
            "Commands received on session streams.",
            counts["commands_relayed"],
        )
        about = "Latency of successful key reads, from arrival to result."
        yield histogram("proxyd_read_duration_seconds", about, traffic.read_durations)
        about = "Latency of successful key writes, from arrival to result."
        yield histogram("proxyd_write_duration_seconds", about, traffic.write_durations)
        pending = counts["commands_pending"]
        yield gauge("proxyd_commands_pending", "Commands that the leader has not answered.", pending)

    def _watches(self, counts: Mapping[str, int]) -> Iterator[Metric]:
        about = "Client watches, which share the proxy's watches on the nodes."
        yield gauge("etcd_grpc_proxy_watchers_coalescing_total", about, counts["watches"])
        yield gauge(
            "proxyd_watched_ranges", "Distinct ranges watched on the nodes.", counts["watched_ranges"]
        )
        outbox_bytes = sum(stream.backlog.size_bytes for stream in self._proxy.watch_streams())
        yield gauge(
            "proxyd_watch_outbox_bytes", "Events that are waiting to be sent to clients.", outbox_bytes
        )
        yield counter(
            "proxyd_watch_catch_ups_total",
            "Watches that caught up from the history.",
            counts["watch_catch_ups"],
        )
        resumptions = counts["watch_resumptions"]
        yield counter(
            "proxyd_watch_resumptions_total", "Failovers of the watch stream to another node.", resumptions
        )
