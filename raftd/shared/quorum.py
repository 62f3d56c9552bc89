"""Assesses a cluster's quorum from its servers' reports, for `clientctl doctor` and the status page."""

from collections.abc import Sequence, Set
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftd.shared.pb.rpc_pb2 import CORRUPT
from raftd.shared.pb.table_pb2 import NodeReport, ServerReport, TableMember, TableUpdate

LAGGING_ENTRIES: Final = 1_000
"""A member that lacks this many entries is not healthy."""
HUNG_SYNC_MS: Final = 10_000
"""A member is not healthy if one sync has been running for this long. Its /livez fails then too."""
START_ALL: Final = "on each node, run `systemctl status 'raftd@*'`, and see \"no leader\" in the runbook"


@dataclass
class Reports:
    """What the servers have answered: `nodes` by member id, and `proxies` by endpoint."""

    nodes: dict[int, ServerReport] = field(default_factory=dict)
    proxies: dict[str, ServerReport] = field(default_factory=dict)

    @property
    def members(self) -> Sequence[TableMember]:
        """The newest membership that any server knows."""
        return sorted(self._newest_table().members, key=lambda member: member.name)

    def _newest_table(self) -> TableUpdate:
        tables = [
            report.table for report in (*self.nodes.values(), *self.proxies.values()) if report.table.members
        ]
        # A proxy may still serve a cluster that the nodes have replaced, whose terms mean nothing here.
        node_cluster_ids = {report.table.cluster_id for report in self.nodes.values()}
        return max(
            tables,
            key=lambda table: (table.cluster_id in node_cluster_ids, table.members_index, table.term),
            default=TableUpdate(),
        )

    @property
    def leader(self) -> ServerReport | None:
        leaders = [report for member, report in self.nodes.items() if report.table.leader == member]
        return max(leaders, key=lambda report: report.table.term, default=None)

    @property
    def view(self) -> NodeReport:
        """The report of the leader, or else of the node with the newest membership."""
        newest = max(
            self.nodes.values(), key=lambda report: report.table.members_index, default=ServerReport()
        )
        return (self.leader or newest).node

    def alarms(self) -> list[tuple[int, int]]:
        """Return the raised alarms as (member id, alarm type)."""
        raised = (alarm for node in self.nodes.values() for alarm in node.table.alarms.raised)
        return sorted({(alarm.member_id, alarm.alarm) for alarm in raised})

    def has_hung_disk(self, member_id: int) -> bool:
        return member_id in self.nodes and self.nodes[member_id].node.syncing_ms >= HUNG_SYNC_MS

    def health_condition_of(self, member_id: int) -> str:
        """Return a member's health condition, as reported by the member or else by the leader; empty if it is
        healthy."""
        report = self.nodes.get(member_id) or self.leader
        return "" if report is None else report.node.ailments.get(member_id, "")

    def refuses_clients(self, member_id: int) -> bool:
        """True if the member is sick, and turns its clients away."""
        return member_id not in self.nodes and bool(self.health_condition_of(member_id))

    def absent(self) -> dict[str, int]:
        """Return, by name, the cluster id of each node that is not connected to the members but answers at
        its address. The id is 0 if the node has no cluster yet."""
        return {
            name: cluster_id
            for report in self.nodes.values()
            for name, cluster_id in report.node.absent.items()
        }

    def name_of(self, member_id: int) -> str:
        names = (member.name or member.expected_name for member in self.members if member.id == member_id)
        return next(names, "") or f"{member_id:x}"


class Quorum(NamedTuple):
    """The state of the quorum: `voters` are all voters, and `voting` are the voters that the quorum can count
    on."""

    voters: list[int]
    voting: list[int]
    has_leader: bool
    unconfirmed: int = 0
    """The number of additional voters that the leader counts on, but that have not answered the caller."""

    def among(self, answering: Set[int]) -> Quorum:
        """Return this quorum without the voters that are not `answering`. A caller needs this because the
        leader's report may predate their failure."""
        voting = [voter for voter in self.voting if voter in answering]
        return self._replace(voting=voting, unconfirmed=len(self.voting) - len(voting))

    @property
    def needed(self) -> int:
        return len(self.voters) // 2 + 1

    @property
    def tolerated(self) -> int:
        """How many more voters may fail; -1 if there is no quorum now."""
        return max(-1, len(self.voting) - self.needed) if self.has_leader else -1

    @property
    def verdict(self) -> str:
        """A phrase that completes the sentence "the cluster …"."""
        count = self.tolerated
        if count < 0 and self.has_leader and len(self.voting) + self.unconfirmed >= self.needed:
            return "may have lost its quorum"
        return f"can tolerate {count} more failure{'s' * (count != 1)}" if count >= 0 else "has no quorum"


def judge_quorum(reports: Reports) -> Quorum:
    voters = [member.id for member in reports.members if member.id not in reports.view.learners]
    has_leader = any(report.table.leader for report in reports.nodes.values())
    return Quorum(voters, [voter for voter in voters if _takes_part(reports, voter)], has_leader)


def how_to_get_a_leader(reports: Reports, quorum: Quorum, running: Set[str] = frozenset()) -> str:
    """Return advice for a cluster without a leader. `running` names the nodes whose services are known to be
    running.

    Forcing a new cluster requires a node with data. It is the first recommendation only if a majority is
    known to have lost its data.
    """
    if not reports.nodes:
        return START_ALL
    silent = [reports.name_of(voter) for voter in quorum.voters if voter not in reports.nodes]
    empty = [name for name in silent if reports.absent().get(name) == 0]
    down = [name for name in silent if name not in empty and name not in running]
    survivor = f'see "no quorum" in the runbook, where the survivor is {_node_with_newest_log(reports)}'
    if len(quorum.voters) - len(empty) < quorum.needed:
        return f"put back the old disks of {', '.join(empty)}, or {survivor}"
    if len(quorum.voters) - len(empty) - len(down) < quorum.needed:
        return f"start {', '.join(down)}; only if a majority has permanently lost its data, {survivor}"
    return 'check that the nodes can reach each other\'s peer ports; see "no leader" in the runbook'


def _takes_part(reports: Reports, member_id: int) -> bool:
    """True if the quorum can count on this member."""
    leader = reports.leader
    is_corrupt = (member_id, CORRUPT) in reports.alarms()
    if is_corrupt or reports.has_hung_disk(member_id) or reports.refuses_clients(member_id):
        return False
    if leader is not None and leader.HasField("node") and leader.table.member_id != member_id:
        return leader.node.entries_behind.get(member_id, LAGGING_ENTRIES) < LAGGING_ENTRIES
    # Without the leader's word on this member, count it if some node follows it, or if it has a leader
    # itself.
    followed = {report.table.leader for report in reports.nodes.values()}
    return member_id in followed or (
        member_id in reports.nodes and bool(reports.nodes[member_id].table.leader)
    )


def _node_with_newest_log(reports: Reports) -> str:
    """Name the node with the most up-to-date log, by Raft's rule (§5.4.1). The applied index would be
    misleading, because a restart resets it to the last flush."""
    logs = {
        member: (report.node.last_term, report.node.last_index) for member, report in reports.nodes.items()
    }
    if not logs or not all(index for _, index in logs.values()):
        return "the member with the newest data"
    return (
        f"{reports.name_of(max(logs, key=logs.__getitem__))}, which has the newest log of those that answer"
    )
