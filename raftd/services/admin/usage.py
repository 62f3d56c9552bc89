"""The Usage service of a node: its busiest clients, including those behind proxies, and sizes by folder."""

from typing import Final

from raftd.duties.space_reclamation import SpaceReclamation
from raftd.kv import StateMachine
from raftd.kv.schema.tables import Reader
from raftd.node.read import Budget, Cost, Read
from raftd.services.unary import Unary
from raftd.serving.admission.admission import FairAdmission, client_of
from raftd.serving.frontend.backup_age import BackupAge
from raftd.serving.frontend.parsing import parse
from raftd.serving.transport.service import Handler, Service
from raftd.serving.usage.client import address_of, host_of
from raftd.serving.usage.registry import WINDOW_S
from raftd.shared import errors
from raftd.shared.pb import usage_pb2
from raftd.shared.pb.usage_pb2 import BackupAgeReport, ReportResponse, SizesRequest, TopRequest, TopResponse
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call

MAX_PROXIES: Final = 128
REPORT_BYTES: Final = 256 * 1024
"""A node keeps the reports of this many proxies, of up to this size."""
REPORT_LASTS_S: Final = 2 * WINDOW_S
"""A proxy's report is dropped if no new one arrives within this time."""


class Usage:
    """Handlers of raftd.usage.Usage."""

    def __init__(
        self,
        admission: FairAdmission,
        unary: Unary,
        state_machine: StateMachine,
        backup: BackupAge,
        reclamation: SpaceReclamation,
    ) -> None:
        self._reclamation = reclamation
        self._backup = backup
        self._admission = admission
        self._unary = unary
        self._state_machine = state_machine
        self._reports: dict[tuple[str, str, str], tuple[float, TopResponse]] = {}
        """The latest report of each proxyd and when it arrived, keyed by the proxy's name, host and listen
        address."""

    def service(self) -> Service:
        descriptor = usage_pb2.DESCRIPTOR.services_by_name["Usage"]
        handlers: dict[str, Handler] = {
            "Top": self.top,
            "Sizes": self.sizes,
            "Report": self.report,
            "ReportBackupAge": self.report_backup_age,
            "FinishCompaction": self.finish_compaction,
        }
        return Service(descriptor, handlers, raw={"Sizes", "FinishCompaction"})

    async def finish_compaction(self, request: bytes, call: Call) -> bytes:
        await self._reclamation.finish_compaction()
        return b""

    async def report_backup_age(self, request: BackupAgeReport, call: Call) -> ReportResponse:
        self._backup.record(request.age_ms, request.oldest_ms, request.missing_bytes, request.space)
        return ReportResponse()

    async def top(self, request: TopRequest, call: Call) -> TopResponse:
        self._drop_stale_reports()
        by_name: dict[str, TopResponse] = {}
        for (name, _, _), (_, report) in self._reports.items():
            by_name.setdefault(name, TopResponse()).MergeFrom(report)
        return self._admission.top(request.rows, by_name)

    async def report(self, request: TopResponse, call: Call) -> ReportResponse:
        if not client_of(call).is_proxy:
            raise errors.PERMISSION_DENIED_ERROR.status()
        self._drop_stale_reports()
        sender = client_of(call).name, host_of(address_of(call.peer)), request.listen_address
        has_place = sender in self._reports or len(self._reports) < MAX_PROXIES
        if has_place and request.ByteSize() <= REPORT_BYTES:
            self._reports[sender] = current_time(), request
        return ReportResponse()

    def _drop_stale_reports(self) -> None:
        oldest = current_time() - REPORT_LASTS_S
        self._reports = {name: report for name, report in self._reports.items() if report[0] >= oldest}

    async def sizes(self, request: bytes, call: Call) -> bytes:
        parsed = parse(SizesRequest, request)

        def run(reader: Reader, budget: Budget) -> bytes:
            return self._state_machine.sizes(reader, parsed, call.user).SerializeToString()

        read = Read(run, cost=Cost.SCAN, client=client_of(call))
        return await self._unary.read_bare(read, call.deadline)
