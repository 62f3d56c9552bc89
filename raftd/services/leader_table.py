"""The leader table as this node sees it."""

from collections.abc import Awaitable, Callable, Sequence

import trio

from raftd.core.messages import Entry
from raftd.kv.applied import Applied
from raftd.node.membership import Membership
from raftd.node.node import Node
from raftd.serving.frontend.backup_age import BackupAge
from raftd.serving.frontend.leader_table import TableFrontend
from raftd.serving.tls.daemon_certificates import DaemonCertificates
from raftd.shared.lineage import Lineage
from raftd.shared.pb import table_pb2
from raftd.shared.pb.rpc_pb2 import AlarmMember
from raftd.shared.transport.call import Call
from raftd.store import Member, MemberRole


class LeaderTable(TableFrontend):
    """Streams this node's view of the leader and the members to proxies and clients, and answers their
    requests for reports."""

    def __init__(
        self,
        node: Node,
        membership: Membership,
        lineage: Lineage,
        election_timeout_ms: int,
        counters: Callable[[], dict[str, int]],
        alarms: Callable[[], list[AlarmMember] | None],
        quorum_round_trip_s: Callable[[], float],
        certificates: DaemonCertificates | None,
        backup_age: BackupAge,
        node_report: Callable[[Sequence[int]], Awaitable[table_pb2.NodeReport]] | None = None,
        broken_paths: Callable[[], Awaitable[list[table_pb2.BrokenPath]]] | None = None,
    ) -> None:
        super().__init__(counters, certificates, backup_age)
        self._node_report = node_report
        self._broken_paths = broken_paths
        self._quorum_round_trip_s = quorum_round_trip_s
        self._alarms = alarms
        self._node = node
        self._membership = membership
        self._lineage = lineage
        self._election_timeout_ms = election_timeout_ms
        node.follow(self._on_applied)

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
        self.end_pauses()

    async def report(self, request: table_pb2.ReportRequest, call: Call) -> table_pb2.ReportReply:
        reply = await super().report(request, call)
        if self._node_report is not None:
            reply.servers[0].node.CopyFrom(await self._node_report(request.revisions))
        if request.probes_paths and self._broken_paths is not None:
            reply.servers[0].broken_paths.extend(await self._broken_paths())
        return reply

    def _members(self) -> object:
        return self._membership.cluster

    def _next_change(self) -> trio.Event:
        return self._node.soft_state_changed

    def _view(self, *, with_members: bool) -> table_pb2.TableUpdate:
        state, policy = self._node.soft_state, self._node.policy
        alarms = self._alarms()
        raised = [table_pb2.TableAlarm(member_id=alarm.memberID, alarm=alarm.alarm) for alarm in alarms or ()]
        return table_pb2.TableUpdate(
            cluster_id=self._membership.cluster_id,
            member_id=self._node.node_id,
            term=state.term,
            leader=state.leader or 0,
            commit_index=self._node.commit_index,
            applied_index=self._node.tables.applied_index,
            revision=self._node.revision,
            leaving=self._node.is_leaving or self._node.refuses_clients,
            election_timeout_ms=self._election_timeout_ms,
            compacted_revision=self._node.tables.compacted_revision,
            policy=policy.revision if policy.enabled else 0,
            quorum_round_trip_us=int(self._quorum_round_trip_s() * 1e6),
            alarms=None if alarms is None else table_pb2.TableAlarms(raised=raised),
            members=map(_to_proto, self._membership.members) if with_members else None,
            history=self._lineage.to_message() if with_members else None,
            members_index=self._membership.changed_at.entry if with_members else 0,
        )


def _to_proto(member: Member) -> table_pb2.TableMember:
    return table_pb2.TableMember(
        id=member.id,
        name=member.name,
        client_urls=member.client_urls,
        peer_urls=member.peer_urls,
        expected_name=member.expected_name,
        joining=member.role is MemberRole.JOINING or not member.has_joined,
    )
