"""The Usage service of a proxy, and its reports to the nodes."""

from contextlib import suppress
from functools import partial
from typing import Final

import trio

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import HasLinks, NodeLink
from proxyd.routing.unary_calls import Nodes
from proxyd.siblings.directory import Siblings
from raftd.serving.admission.admission import FairAdmission
from raftd.serving.frontend.backup_age import BackupAge
from raftd.serving.transport.service import Service
from raftd.serving.usage.registry import WINDOW_S
from raftd.serving.usage.top import added_up
from raftd.shared.errors import UNIMPLEMENTED, Status
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.pb import auth_pb2, usage_pb2
from raftd.shared.pb.usage_pb2 import BackupAgeReport, ReportResponse, TopRequest, TopResponse
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call

_USAGE: Final = usage_pb2.DESCRIPTOR.services_by_name["Usage"]
_AUTH_STATUS: Final = auth_pb2.DESCRIPTOR.services_by_name["Auth"].methods_by_name["AuthStatus"]


async def finish_compaction(nodes: Nodes, request: bytes, call: Call) -> bytes:
    """Wait until the leader has finished the compaction. The leader is asked because a proxy's Status reports
    the leader's size."""
    try:
        return await nodes.call_leader(_USAGE.methods_by_name["FinishCompaction"], request, call, again=True)
    except Status as failed:
        if failed.code != UNIMPLEMENTED:  # a leader that runs 0.5.0 lacks this method
            raise
        return b""


class UsageService:
    """Handlers of raftd.usage.Usage."""

    def __init__(
        self,
        admission: FairAdmission,
        table: LeaderTable,
        nodes: Nodes,
        backup: BackupAge,
        siblings: Siblings,
    ) -> None:
        self._siblings = siblings
        self._backup = backup
        self._admission = admission
        self._table = table
        self._nodes = nodes

    def service(self) -> Service:
        return Service(
            _USAGE,
            {
                "Top": self.top,
                "Sizes": self.sizes,
                "ReportBackupAge": self.report_backup_age,
                "FinishCompaction": partial(finish_compaction, self._nodes),
            },
            raw={"Sizes", "FinishCompaction"},
        )

    async def report_backup_age(self, request: BackupAgeReport, call: Call) -> ReportResponse:
        # A node checks the caller, and keeps the age too, so that `clientctl doctor` finds it there.
        await self._nodes.ask_any(
            _USAGE.methods_by_name["ReportBackupAge"], request.SerializeToString(), call
        )
        self._backup.record(request.age_ms, request.oldest_ms, request.missing_bytes, request.space)
        return ReportResponse()

    async def top(self, request: TopRequest, call: Call) -> TopResponse:
        if self._table.has_users or not self._table.knows_users:
            await self._nodes.ask_any(_AUTH_STATUS, b"", call)  # raises unless the caller is root
        of_siblings = await self._siblings.usage(request)
        return added_up([self._admission.top(request.rows), *of_siblings], request.rows)

    async def sizes(self, request: bytes, call: Call) -> bytes:
        return await self._nodes.ask_any(_USAGE.methods_by_name["Sizes"], request, call)


class Reporter:
    """Tells every node which clients are the busiest here, since most calls reach it on shared streams."""

    def __init__(self, admission: FairAdmission, endpoints: HasLinks, listen_address: str = "") -> None:
        self._listen_address = listen_address
        self._admission = admission
        self._endpoints = endpoints

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(WINDOW_S)
            report = self._admission.top()
            report.listen_address = self._listen_address
            async with trio.open_nursery() as nursery:
                for link in self._endpoints.links.values():
                    if report.clients and link.is_connected:
                        nursery.start_soon(self._send, link, report.SerializeToString())

    async def _send(self, link: NodeLink, report: bytes) -> None:
        with suppress(Status):  # the next report replaces a lost one
            await link.unary(_USAGE.methods_by_name["Report"], report, current_time() + ATTEMPT_S, None)
