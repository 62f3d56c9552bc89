"""The LeaderTable service for proxyd's own clients, which follow the cluster through the proxy as they would
through a node.

A proxyd is not a node: its updates have `member_id` 0. It refuses to be watched by a proxyd, including
itself, because requests could then loop.
"""

from collections.abc import Callable
from contextlib import suppress

import trio

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.leader_watch import LeaderWatch
from proxyd.cluster.node_link import NodeLink
from proxyd.siblings.directory import Siblings
from raftd.serving.admission.admission import client_of
from raftd.serving.admission.shares import has_share, limit_reached
from raftd.serving.frontend.backup_age import BackupAge
from raftd.serving.frontend.leader_table import TableFrontend
from raftd.serving.tls.daemon_certificates import DaemonCertificates
from raftd.serving.transport.balancer import Balancer
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.metadata import PROXY_METADATA
from raftd.shared.pb.table_pb2 import DESCRIPTOR, ReportReply, ReportRequest, TableUpdate, WatchTableRequest
from raftd.shared.settings.resources import nginx_cpu_s
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call
from raftd.shared.transport.client.path_probe import PROBE_S

_REPORT = DESCRIPTOR.services_by_name["LeaderTable"].methods_by_name["Report"]


class TableService(TableFrontend):
    """Streams the proxy's view of the cluster to its clients, and answers their requests for reports."""

    def __init__(
        self,
        table: LeaderTable,
        proxy_id: str,
        counters: Callable[[], dict[str, int]],
        certificates: DaemonCertificates | None,
        backup_age: BackupAge,
        nodes: LeaderWatch | None = None,
        siblings: Siblings | None = None,
        balancer: Balancer | None = None,
    ) -> None:
        super().__init__(counters, certificates, backup_age)
        self._nodes = nodes
        self._siblings = siblings or Siblings()
        self._balancer = balancer or Balancer()
        self._table = table
        self._proxy_id = proxy_id
        self._watchers = 0

    async def watch(self, request: WatchTableRequest, call: Call) -> None:
        if (watcher := call.metadata.get(PROXY_METADATA)) is not None:
            text = "a proxyd cannot be an endpoint of a proxyd"
            if watcher == self._proxy_id:
                text = "a proxyd cannot be its own endpoint"
            raise Status(errors.FAILED_PRECONDITION, text)
        if not has_share(client_of(call).streams, self._watchers, config.MAX_TABLE_WATCHERS):
            raise limit_reached(f"{config.MAX_TABLE_WATCHERS} watches of the leader table")
        self._watchers += 1
        try:
            await super().watch(request, call)
        finally:
            self._watchers -= 1

    async def own_report(self, request: ReportRequest, call: Call) -> ReportReply:
        """Report on this process alone."""
        reply = await super().report(request, call)
        own = reply.servers[0]
        own.name = "" if self._certificates is None else self._certificates.name
        own.listen_address = self._siblings.own_address
        own.balanced_connections = self._balancer.connections
        if any(network.is_loopback for network in self._balancer.networks):
            cpu_s = await trio.to_thread.run_sync(nginx_cpu_s)
            if cpu_s is not None:
                own.resources.nginx_cpu_s = cpu_s
        return reply

    async def _add_siblings(self, reply: ReportReply) -> None:
        reports = await self._siblings.reports()
        for address, report in reports.items():
            if report is None:
                reply.servers[0].silent_siblings.append(address)
            else:
                reply.servers[0].siblings.append(report)

    async def report(self, request: ReportRequest, call: Call) -> ReportReply:
        """Report on this proxy, its siblings and the nodes that answer, which callers may not reach."""
        reply = await self.own_report(request, call)
        deadline = current_time() + ATTEMPT_S + request.probes_paths * PROBE_S

        async def ask(link: NodeLink) -> None:
            with suppress(Status):  # the caller sees which members are missing
                reply.MergeFromString(await link.unary(_REPORT, request.SerializeToString(), deadline, None))

        links = {} if self._nodes is None else self._nodes.links
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._add_siblings, reply)
            for view in self._table.live_nodes():
                if view.address in links and not view.is_path_broken:
                    nursery.start_soon(ask, links[view.address])
            if request.probes_paths and self._nodes is not None:
                paths = await self._nodes.broken_paths()
                reply.servers[0].broken_paths.extend(paths)
        return reply

    def _members(self) -> object:
        return self._table.members

    def _next_change(self) -> trio.Event:
        return self._table.changed

    def _view(self, *, with_members: bool) -> TableUpdate:
        table = self._table
        return TableUpdate(
            cluster_id=table.cluster_id,
            term=table.term,
            leader=table.leader.member_id if table.leader else 0,
            commit_index=table.commit_index,
            applied_index=table.applied_index,
            revision=table.revision,
            election_timeout_ms=table.election_timeout_ms,
            compacted_revision=table.compacted_revision,
            policy=table.policy,
            members=table.members if with_members else None,
            history=table.lineage.to_message() if with_members and table.lineage else None,
            alarms=table.alarms(current_time()),
        )
