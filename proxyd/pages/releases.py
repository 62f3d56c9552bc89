"""Asks the members which release they run, for the status page."""

from contextlib import suppress
from typing import Final

import trio
from google.protobuf.message import DecodeError

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.leader_watch import LeaderWatch
from proxyd.cluster.node_view import NodeView
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.pb.table_pb2 import DESCRIPTOR, ReportReply

_REPORT: Final = DESCRIPTOR.services_by_name["LeaderTable"].methods_by_name["Report"]
ASK_AGAIN_S: Final = 5.0
"""Each open page polls once a second, but a release changes only with a restart."""
ANSWER_S: Final = ATTEMPT_S / 2
"""How long the page waits for a member."""


class Releases:
    def __init__(self, table: LeaderTable, nodes: LeaderWatch) -> None:
        self._table = table
        self._nodes = nodes
        self.by_member: dict[int, str] = {}
        """The releases of the members that were live at the last `update`, and have answered."""
        self._asked_at: dict[int, float] = {}

    async def update(self) -> None:
        """Ask the live members that have not been asked lately."""
        live, now = {view.member_id: view for view in self._table.live_nodes()}, trio.current_time()
        # A member that returns may run another release.
        self.by_member = {member: it for member, it in self.by_member.items() if member in live}
        self._asked_at = {m: at for m, at in self._asked_at.items() if m in live and now - at < ASK_AGAIN_S}
        async with trio.open_nursery() as asking:
            for member in live.keys() - self._asked_at.keys():
                self._asked_at[member] = now
                asking.start_soon(self._ask, live[member])

    async def _ask(self, view: NodeView) -> None:
        if (link := self._nodes.links.get(view.address)) is None:
            return
        # The page shows the member's trouble in its state, and a very old release cannot report.
        with trio.move_on_after(ANSWER_S) as waiting, suppress(Status, DecodeError):
            for report in ReportReply.FromString(
                await link.unary(_REPORT, b"", waiting.deadline, None)
            ).servers:
                if report.release:
                    self.by_member[view.member_id] = report.release
