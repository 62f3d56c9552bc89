"""Asks the members for their reports, from which the status page takes their releases and the quorum."""

from contextlib import suppress
from typing import Final

import trio
from google.protobuf.message import DecodeError

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.leader_watch import LeaderWatch
from proxyd.cluster.node_view import NodeView
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, INTERVAL_S
from raftd.shared.pb.table_pb2 import DESCRIPTOR, ReportReply, ServerReport, TableUpdate
from raftd.shared.quorum import Reports
from raftd.shared.tasks.clock import current_time

_REPORT: Final = DESCRIPTOR.services_by_name["LeaderTable"].methods_by_name["Report"]
ASK_AGAIN_S: Final = INTERVAL_S
"""A member is asked at most this often, however many pages are open."""
ANSWER_S: Final = ATTEMPT_S / 2
"""How long the page waits for a member."""


class MemberReports:
    """A cache of each live member's latest report, shared by all open status pages."""

    def __init__(self, table: LeaderTable, nodes: LeaderWatch) -> None:
        self._table = table
        self._nodes = nodes
        self._by_member: dict[int, ServerReport] = {}
        self._asked_at: dict[int, float] = {}

    async def update(self) -> None:
        """Ask the live members that have not been asked lately."""
        live, now = {view.member_id: view for view in self._table.live_nodes()}, current_time()
        # A member that returns may run another release.
        self._by_member = {member: report for member, report in self._by_member.items() if member in live}
        self._asked_at = {m: at for m, at in self._asked_at.items() if m in live and now - at < ASK_AGAIN_S}
        async with trio.open_nursery() as asking:
            for member in live.keys() - self._asked_at.keys():
                self._asked_at[member] = now
                asking.start_soon(self._ask, live[member])

    def current(self) -> Reports:
        """Return the last report of each member that is heard from, with what the leader table knows now."""
        reports = Reports(proxies={"": ServerReport(table=TableUpdate(members=self._table.members))})
        for view in self._table.live_nodes():
            if not view.silent:
                last = self._by_member.get(view.member_id, ServerReport())
                table = TableUpdate(
                    member_id=view.member_id, term=view.term, leader=view.leader, alarms=view.alarms
                )
                # A report from before a change of leader is stale: a new leader has reported nothing about
                # its followers yet.
                is_valid = last.HasField("node") and last.table.leader == view.leader
                node = last.node if is_valid else None
                reports.nodes[view.member_id] = ServerReport(release=last.release, table=table, node=node)
        return reports

    async def _ask(self, view: NodeView) -> None:
        if (link := self._nodes.links.get(view.address)) is None:
            return
        # A failure needs no report: the page already shows it as the member's state.
        with trio.move_on_after(ANSWER_S) as waiting, suppress(Status, DecodeError):
            reply = ReportReply.FromString(await link.unary(_REPORT, b"", waiting.deadline, None))
            self._by_member.update((view.member_id, report) for report in reply.servers)
