"""Exchanges health reports with the other members, and acts on the leader's judgement (`raftd.node.health`).

The reports travel alongside the heartbeats, so they get through whenever heartbeats do. They go to all
members, so that a new leader can judge at once. An unchanged report is repeated only every `REPEAT_S`.
"""

from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.core.progress import ProgressState
from raftd.duties.health.reach import keep_probing
from raftd.duties.health.rule import BASE_WAIT_LIMIT_S, HealthState, Observations, decide, judge
from raftd.duties.health.waits import SAMPLE_S, Waits
from raftd.duties.leader_priority import LeaderPriority
from raftd.node.health import HealthCondition
from raftd.node.node import Node
from raftd.peers.links import PeerLinks
from raftd.shared.log import get_logger
from raftd.shared.pb.peer_pb2 import HealthReport, LeadersView
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import has_broken_task
from raftd.shared.tasks.waiters import Waiters

log = get_logger()

REPEAT_S: Final = config.ALARM_TTL_S / 3
"""An unchanged report is sent again after this time, because reports expire like alarms."""


class HealthCheck:
    """All times are those of `Waits.now`."""

    def __init__(
        self, node: Node, links: PeerLinks, priority: LeaderPriority, election_timeout_ms: int
    ) -> None:
        self._node = node
        self._links = links
        self._priority = priority
        self._wait_limit_s = round(BASE_WAIT_LIMIT_S + election_timeout_ms / 1000, 3)
        self._waits = Waits(node, links, self._wait_limit_s)
        self._term = 0
        self._arrivals_at_last_send = 0
        self._received_reports: dict[int, tuple[HealthReport, float]] = {}
        """Each member's latest report, and when it arrived."""
        self._sent_reports: dict[int, tuple[HealthReport, float]] = {}
        self._views: dict[int, LeadersView] = {}
        """On the leader: its judgement of each member."""
        self._health_state = HealthState()
        self._is_sick = False
        self._probe_results: dict[int, bool] = {}
        """While this member's work is stalled: whether it reaches each of the other followers."""
        self._probe_scope: trio.CancelScope | None = None
        self._news_waiter = Waiters()
        links.on_health_report = self._on_health_report

    async def run(self) -> None:
        """Run until cancelled."""
        self._term = 0
        self._probe_scope = None
        async with trio.open_nursery() as tasks:
            while True:
                sample_at = current_time() + SAMPLE_S
                while await self._has_news_before(sample_at):
                    self._react()
                self._sample(tasks)
                self._react()

    async def _has_news_before(self, deadline: float) -> bool:
        with trio.move_on_at(deadline):
            await self._news_waiter.park()
            return True
        return False

    def _on_health_report(self, sender: int, report: HealthReport) -> None:
        previous_report, _ = self._received_reports.get(sender, (HealthReport(), 0.0))
        self._received_reports[sender] = report, self._waits.now
        if self._urgent_fields(report) != self._urgent_fields(previous_report):
            self._news_waiter.unpark()

    def _urgent_fields(self, report: HealthReport) -> object:
        """Return the fields of a report whose change needs a reaction at once, rather than at the next
        sample."""
        is_late = report.recent_wait_ms >= self._wait_limit_s * 1000
        return is_late, report.ailment, report.reached, report.view.is_overdue, report.view.healthy

    def _sample(self, tasks: trio.Nursery) -> None:
        node, waits = self._node, self._waits
        if node.term != self._term:
            self._term = node.term
            waits.on_new_leader(is_to_blame=self._health_state.is_overdue)
        oldest = waits.now - config.ALARM_TTL_S
        self._received_reports = {
            member: (report, at) for member, (report, at) in self._received_reports.items() if at > oldest
        }
        waits.sample(self._leaders_view(), tasks)
        node.health.note(HealthCondition.WRONG_DATA, node.has_wrong_data)
        node.health.note(HealthCondition.FAILING_DUTY, has_broken_task())
        if waits.stalled and self._probe_scope is None:
            self._probe_scope = trio.CancelScope()
            tasks.start_soon(self._probe_others, self._probe_scope)
        elif not waits.stalled and self._probe_scope is not None:
            self._probe_scope.cancel()
            self._probe_scope = None
            self._probe_results = {}

    def _react(self) -> None:
        node, health = self._node, self._node.health
        self._views = {}
        if node.is_leader:
            is_stalled = self._judge()
            view = self._views.get(node.node_id)
        else:
            is_stalled = bool(self._waits.stalled)
            view = self._leaders_view()
            if view is not None:
                health.note_leaders_view(view.healthy, dict(view.ailments), dict(view.ailment_names))
        if is_stalled and not health.is_stalled:
            log.warning("work is stalled", reason=f"this member {HealthCondition.BROKEN_PATH.value}")
        health.is_stalled = is_stalled
        self._health_state = decide(self._health_state, self._observe(view), self._waits.now)
        self._act(self._health_state)
        self._send_reports()

    def _observe(self, view: LeadersView | None) -> Observations:
        node, health, waits = self._node, self._node.health, self._waits
        return Observations(
            view=view,
            is_late=waits.recent_ms >= self._wait_limit_s * 1000,
            cause=waits.cause,
            stalled=waits.stalled,
            has_flag=health.has_flag,
            is_dispensable=health.is_dispensable(node.node_id),
            do_others_serve=health.is_dispensable(node.node_id, counts_slow=True),
        )

    def _leaders_view(self) -> LeadersView | None:
        state = self._node.soft_state
        report, _ = self._received_reports.get(state.leader or 0, (None, 0.0))
        is_current = report is not None and report.term == state.term and report.HasField("view")
        return report.view if report is not None and is_current else None

    def _own_report(self, view: LeadersView | None = None) -> HealthReport:
        return HealthReport(
            term=self._term,
            recent_wait_ms=self._waits.recent_ms,
            longest_wait_ms=self._waits.longest_ms,
            ailment=self._node.health.condition,
            ailment_name=self._node.health.condition_name,
            is_stalled=bool(self._waits.stalled),
            reached=[member for member, is_reached in self._probe_results.items() if is_reached],
            view=view,
        )

    def _judge(self) -> bool:
        """Apply the rule, as the leader. Return True if no majority has a working path to this node."""
        node, health = self._node, self._node.health
        status = node.raft_status()
        followers = {peer.node_id: peer for peer in status.followers if node.is_in_contact(peer)}
        reports = {
            member: report for member, (report, _) in self._received_reports.items() if member in followers
        }
        if {self._term, *(report.term for report in reports.values())} != {status.term}:
            # Until every member has sampled in this term, some waits may be the former leader's fault.
            return False
        for member, report in reports.items():
            health.note_report(member, report.ailment, report.ailment_name)
        judgement = judge(
            reports | {node.node_id: self._own_report()}, node.voters, node.node_id, self._wait_limit_s
        )
        self._views[node.node_id] = LeadersView(is_overdue=node.node_id in judgement.overdue)
        health.note_majority_slow(judgement.is_majority_slow)
        if judgement.successors:
            node.step_down(
                max(sorted(judgement.successors), key=lambda member: followers[member].match_index)
            )
        healthy = health.healthy_voters()
        conditions = health.conditions()
        names = health.condition_names()
        for follower in status.followers:
            self._views[follower.node_id] = LeadersView(
                last_index=0 if follower.state is ProgressState.SNAPSHOT else status.last_index,
                commit_index=status.commit_index,
                is_overdue=follower.node_id in judgement.overdue,
                is_unheard=follower.node_id not in followers,
                healthy=healthy,
                ailments=conditions,
                ailment_names=names,
            )
        return judgement.is_leader_stalled

    def _act(self, health_state: HealthState) -> None:
        node, health = self._node, self._node.health
        health.note_overdue(self._waits.cause if health_state.is_overdue else None)
        was_sick, self._is_sick = self._is_sick, bool(health.condition)
        if self._is_sick and not was_sick:
            log.warning("this member is sick", reason=f"it {health.condition}")
        elif was_sick and not self._is_sick:
            log.info("this member is healthy again")
        node.set_out_of_rotation(
            health_state.is_out_of_rotation, refuses_clients=health_state.refuses_clients
        )
        if health_state.is_out_of_rotation and node.is_leader:
            node.transfer_leadership(self._priority.successor())

    def _send_reports(self) -> None:
        now = self._waits.now
        previously_sent, self._sent_reports = self._sent_reports, {}
        for member in self._links.peers:
            report = self._own_report(self._views.get(member))
            last_report, sent_at = previously_sent.get(member, (None, now))
            # After a new connection, send even an unchanged report: the peer may have just started.
            if (
                report != last_report
                or now >= sent_at + REPEAT_S
                or self._links.arrivals != self._arrivals_at_last_send
            ):
                self._links.send_health_report(
                    member, report, is_to_leader=member == self._node.soft_state.leader
                )
                sent_at = now
            self._sent_reports[member] = report, sent_at
        self._arrivals_at_last_send = self._links.arrivals

    async def _probe_others(self, scope: trio.CancelScope) -> None:
        with scope:
            async with trio.open_nursery() as probes:
                for member in self._node.voters:
                    if member not in (self._node.node_id, self._node.soft_state.leader):
                        probes.start_soon(keep_probing, self._links, member, partial(self._on_probed, member))

    def _on_probed(self, member: int, is_reached: bool) -> None:
        self._probe_results[member] = is_reached
        self._news_waiter.unpark()
