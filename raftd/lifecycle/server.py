"""Wires a node to its services and background tasks, runs them, and shuts them down gracefully."""

import random
from functools import partial

import trio

from raftd import config
from raftd.backup.restore import restored_from
from raftd.core.config import RaftConfig
from raftd.duties.alarms import Alarms
from raftd.duties.compactor import Compactor
from raftd.duties.corruption_check import CorruptionCheck
from raftd.duties.leader_priority import LeaderPriority
from raftd.duties.leases import Leases
from raftd.duties.member_changes import MemberChanges
from raftd.duties.quota import Quota
from raftd.duties.space_alarm import SpaceAlarm
from raftd.duties.space_reclamation import SpaceReclamation
from raftd.duties.timer_advice import TimerAdvice
from raftd.kv import StateMachine
from raftd.kv.fork import read_history
from raftd.lifecycle.first_start import warn_if_members_unlisted
from raftd.monitoring.liveness import why_not_alive
from raftd.monitoring.metrics import NodeMetrics
from raftd.monitoring.report import Reporter
from raftd.node.membership import Membership, read_members
from raftd.node.node import Node
from raftd.node.slow_work import SlowWork
from raftd.node.writer_link import WriterThread
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import address_of
from raftd.peers.links import FORKS_LEVEL, PeerIdentity, PeerLinks
from raftd.security import Security
from raftd.services.admin.alarm import AlarmCalls
from raftd.services.admin.cluster import Cluster
from raftd.services.admin.maintenance import Maintenance
from raftd.services.admin.usage import Usage
from raftd.services.auth.authentication import Authenticator
from raftd.services.auth.service import Auth
from raftd.services.auth.token_renewals import TokenRenewals
from raftd.services.auth.tokens import Lifetime
from raftd.services.backend import NodeBackend
from raftd.services.keepalive_forwarding import KeepAliveForwarder
from raftd.services.leader_table import LeaderTable
from raftd.services.locks.election import Election
from raftd.services.locks.lock import Lock
from raftd.services.locks.wait_queue import KeyQueues
from raftd.services.peer import MemberParts, PeerService
from raftd.services.response_header import Headers
from raftd.services.session_stream import SessionStreams
from raftd.services.session_writes import SessionWrites
from raftd.services.unary import Unary
from raftd.services.unary_gets import UnaryGets
from raftd.services.watch import Watch
from raftd.services.writes import Writes
from raftd.shared import limits
from raftd.shared.admission.admission import FairAdmission
from raftd.shared.errors import Status
from raftd.shared.frontend.backup_age import BackupAge
from raftd.shared.frontend.health import Health
from raftd.shared.frontend.kv import KV
from raftd.shared.frontend.lease import Lease
from raftd.shared.frontend.reflection import with_reflection
from raftd.shared.frontend.send_pacing import SendPacing
from raftd.shared.gateway.application import Gateway
from raftd.shared.gateway.client_port import ClientPort
from raftd.shared.gateway.routes import routes
from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX, MIB, REQUEST_TIMEOUT_S, SHUTDOWN_STEP_S
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.shared.process.daemon import Daemon
from raftd.shared.process.monitoring import Monitoring
from raftd.shared.tasks.containment import (
    start_supervised,
)
from raftd.shared.tasks.events import any_of
from raftd.shared.transport.options import RECEIVE_BYTES
from raftd.shared.transport.server.grpc_server import serve
from raftd.shared.transport.service import Service
from raftd.shared.usage.registry import Clients
from raftd.shared.usage.slow_log import milliseconds
from raftd.snapshots.defragmenter import Defragmenter
from raftd.snapshots.fetcher import SnapshotFetcher
from raftd.snapshots.sender import CopySender
from raftd.store import ClusterIdentity, Recovered, Removed, Store, is_fatal_store_error
from raftd.watch.publisher import Publisher

log = get_logger()

REMOVED_TEXT = (
    "this member was removed from its cluster: to use the machine again, begin with an empty data directory "
    "and let the cluster add it"
)


def _membership(store: Store, recovered: Recovered) -> Membership:
    """Load the membership. Raises Removed if this node has been removed."""
    with store.read() as reader:
        membership = Membership(recovered.cluster, StateMachine(), reader, recovered.entries)
    if membership.cluster.member(store.identity.member_id) is None:
        raise Removed(REMOVED_TEXT)
    return membership


def _raft_config(configuration: NodeConfiguration, node_id: int, cluster: ClusterIdentity) -> RaftConfig:
    # The retry timers grow with the election timeout, which the operator has fitted to the network.
    timeout_ticks = configuration.election_timeout_ms // config.TICK_MS
    default = RaftConfig(node_id, (node_id,))
    scale = max(1, timeout_ticks // default.election_timeout_ticks)
    return RaftConfig(
        node_id,
        cluster.voters,
        learners=cluster.learners,
        read_members=read_members,
        tick_ms=config.TICK_MS,
        heartbeat_ticks=configuration.heartbeat_interval_ms // config.TICK_MS,
        election_timeout_ticks=timeout_ticks,
        append_retry_ticks=default.append_retry_ticks * scale,
        read_retry_ticks=default.read_retry_ticks * scale,
        batch_ticks=config.FOLLOWER_BATCH_TICKS,
    )


def _receive_bytes(configuration: NodeConfiguration) -> int:
    """Return the largest message that clients may send. A request that only just exceeds --max-request-bytes
    must arrive, to get etcd's error."""
    return max(RECEIVE_BYTES, min(configuration.max_request_bytes, LARGE_MESSAGE_BYTES_MAX) + MIB)


class Server:
    """A node and its services, created once the cluster is known."""

    def __init__(
        self,
        configuration: NodeConfiguration,
        security: Security,
        store: Store,
        recovered: Recovered,
        peer_service: PeerService,
    ) -> None:
        node_id = store.identity.member_id
        self._config = configuration
        self._security = security
        self._peer_service = peer_service
        self._store = store
        self._state_machine = StateMachine()
        self.membership = _membership(store, recovered)
        cluster = self.membership.cluster
        with store.read() as reader:
            self._history = read_history(reader, cluster.cluster_id)
        address = address_of(configuration.peer_urls[0])
        self._links = self._peer_links(
            PeerIdentity(node_id, cluster.cluster_id, address, configuration.leader_priority)
        )
        self.admission = FairAdmission(
            Clients(
                configuration.slow_request_s,
                configuration.audit_log,
                lambda call: self._authenticator.user_name(call),
                self._load,
            )
        )
        self._slow_work = SlowWork(configuration.slow_apply_s)
        self.node: Node = Node(
            _raft_config(configuration, node_id, cluster),
            recovered,
            store,
            partial(WriterThread, store, background_step=self._state_machine.background_step),
            self._state_machine,
            self._links,
            random.Random(),
            self._slow_work,
            self.admission.unsent,
            self.membership.name_of,
        )
        self.node.applied.append(self.membership.applied)
        self._update_peers()
        self._make_duties()
        self._make_data_checks()
        self._make_client_paths()
        self._make_link_duties()

    def _make_duties(self) -> None:
        configuration, store = self._config, self._store
        self._writes = Writes(self.node, self._links, configuration.election_timeout_ms, configuration.limits)
        self._compactor = Compactor(self.node, configuration.retention)
        self._leases = Leases(self.node, configuration.election_timeout_ms)
        self._renewals = KeepAliveForwarder(self.node, self._links, self._leases, renew=True)
        self._ttl_queries = KeepAliveForwarder(self.node, self._links, self._leases, renew=False)
        self._token_renewals = TokenRenewals(self.node, self._writes, Lifetime(configuration.token_ttl_s))
        self._publisher = Publisher(self.node, store)
        self._copies = CopySender(self.node, store)
        self._fetcher = SnapshotFetcher(store, self._links)
        self.node.needs_snapshot = self._fetcher.need
        self._defragmenter = Defragmenter(self.node, store, self._links, self._fetcher)

    def _make_link_duties(self) -> None:
        timeout_ms = self._config.election_timeout_ms
        self._priority = LeaderPriority(self.node, self._links, self._config.leader_priority, timeout_ms)
        self._timer_advice = TimerAdvice(self._links, self._store.log.commits, timeout_ms)

    def _quorum_round_trip_s(self) -> float:
        return self._links.quorum_round_trip_s(self.node.soft_state.leader, self.node.raft.voters)

    def _make_data_checks(self) -> None:
        node, links, store = self.node, self._links, self._store
        space_alarm = SpaceAlarm(min(self._config.quota_bytes, store.capacity_bytes))
        compacts = self._config.auto_compaction_retention is None
        self._alarms = Alarms(node, links, store, space_alarm, compacts=compacts)
        timeout_ms, replace_after_s = self._config.election_timeout_ms, self._config.auto_replace_after_s
        self._changes = MemberChanges(node, self.membership, links, self._alarms, timeout_ms, replace_after_s)
        interval_s = self._config.corrupt_check_s
        self._comparison = CorruptionCheck(node, links, self._alarms, self._fetcher, store, interval_s)
        self._reporter = Reporter(self._config, node, self.membership, links, store, space_alarm)
        self._reclamation = SpaceReclamation(
            node,
            links,
            store,
            space_alarm,
            self._compactor,
            self._defragmenter,
            compacts=compacts,
            defragment_after_s=self._config.auto_defrag_after_s,
        )

    def _make_client_paths(self) -> None:
        node, writes = self.node, self._writes
        self.metrics = NodeMetrics(
            node,
            self._store,
            self._links,
            self._publisher.hub,
            self._security,
            self.membership,
            self._fetcher,
            self._alarms,
            self.admission,
            self._copies,
            self._slow_work,
        )
        self._pacing = SendPacing(limits.WATCH_SENDS_PER_TURN, trio.lowlevel.checkpoint)
        self._headers = headers = Headers(node, self.membership.cluster_id, node.raft.node_id)
        self._members = Cluster(node, self.membership, self._links, self._changes, writes, headers)
        quota = Quota(node, self._store, self._alarms)
        self._streams = SessionStreams(
            node, writes, self._state_machine, headers, self.membership, quota, self._compactor
        )
        self._session_writes = SessionWrites(node, self._links, writes, self._streams, headers)
        self._gets = UnaryGets(
            node, writes, headers, self._quorum_round_trip_s, lambda: self._session_writes.revision
        )
        self._unary = Unary(node, writes, self._session_writes, headers)
        self._authenticator = Authenticator(
            node,
            self._state_machine,
            self._unary,
            self._token_renewals,
            self.admission.clients.forget_callers,
        )
        self._watch = Watch(
            node,
            self._publisher,
            self._pacing,
            headers,
            self._config.election_timeout_ms,
            is_restored=bool(self._history.ancestors or restored_from(self._store)),
            progress_s=self._config.watch_progress_s,
        )

    def _peer_links(self, identity: PeerIdentity) -> PeerLinks:
        return PeerLinks(
            identity,
            {},
            receive=lambda sender, messages: self.node.receive(sender, messages),
            broken=lambda peer: self.node.stream_broken(peer),
            restored=lambda peer: self.node.stream_restored(peer),
            dial=self._security.dial,
            admit=lambda peer: self.node.raft.admit(peer),
            ahead=lambda index: self.node.raft.note_change(index),
            configured={name: address_of(url) for name, url in self._config.members.items()},
        )

    async def run(self, daemon: Daemon, monitoring: Monitoring) -> None:
        """Serve until asked to stop, then shut down gracefully."""
        services = self._services()
        streams_max = self._config.max_concurrent_streams
        json_routes = routes(services) if self._config.enable_grpc_gateway else {}
        gateway = Gateway(json_routes, monitoring.health, self._config.host_whitelist, streams_max)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.node.run)
            daemon.why_not_alive = lambda: why_not_alive(self._store, self.node)
            duties = (self._compactor, self._leases, self._changes, self._alarms, self._comparison)
            parts = (
                *(*duties, self._links, self._renewals, self._ttl_queries, self._publisher, self._pacing),
                *(self._copies, self._fetcher, self._defragmenter, self._reclamation, self._token_renewals),
                *(self._reporter, self._session_writes, self._gets, self._priority, self._timer_advice),
                self.admission,
            )
            start_supervised(nursery, *[part.run for part in parts], is_fatal=is_fatal_store_error)
            self._peer_service.parts = MemberParts(
                self._links,
                self._writes,
                self._leases,
                self._copies,
                self._members,
                self._alarms,
                self._comparison,
                self._streams,
                self._reclamation,
            )
            report_status = partial(self._report_status, daemon)
            start_supervised(nursery, self._track_membership, self._publish_urls, report_status)
            async with trio.open_nursery() as serving:
                addresses = [address_of(url) for url in self._config.served_client_urls]
                drained = partial(
                    serve,
                    application=ClientPort(gateway, monitoring),
                    guard=self._security.clients,
                    admission=self.admission,
                    grace_s=2 * SHUTDOWN_STEP_S,
                    traffic=self.metrics.traffic,
                    receive_bytes=_receive_bytes(self._config),
                    streams_max=streams_max,
                )
                await serving.start(drained, addresses, services)
                log.info("serving", name=self._config.name, clients=addresses)
                daemon.ready()
                await any_of(daemon.shutdown_requested, self._fetcher.is_ready, self._links.is_removed)
                if daemon.shutdown_forced:
                    log.info("stopping without handing over", name=self._config.name)
                elif daemon.shutdown_requested.is_set():
                    await self._hand_over("stopping")
                elif self._fetcher.is_ready.is_set():
                    await self._hand_over("restarting from the snapshot")
                else:
                    self.node.is_removed = True
                    await trio.sleep(config.SHUTDOWN_SETTLE_S)  # let the removal's reply go out
                gateway.stop(2 * SHUTDOWN_STEP_S)
                serving.cancel_scope.cancel()  # drains
            nursery.cancel_scope.cancel()

    @property
    def has_obsolete_data(self) -> bool:
        """True if this member was removed by a cluster that has all of its committed writes."""
        is_proof = not self._links.is_left_out and self.membership.cluster.payload_format >= FORKS_LEVEL
        return self.node.is_removed and is_proof

    async def _track_membership(self) -> None:
        """Track membership changes, until cancelled."""
        while True:
            self._update_peers()
            self.node.announce()
            warn_if_members_unlisted(self._config, self.membership.members)
            await self.membership.changed.wait()

    async def _publish_urls(self) -> None:
        """Publish this member's URLs to the cluster, if they have changed since its last start."""
        change = peer_pb2.MemberChange(
            action=peer_pb2.MemberChange.UPDATE,
            id=self.node.raft.node_id,
            peer_urls=self._config.peer_urls,
            client_urls=self._config.client_urls,
        )
        while True:
            known = self.membership.cluster.member(change.id)
            if known is None or (known.peer_urls, known.client_urls) == (
                self._config.peer_urls,
                self._config.client_urls,
            ):
                return
            try:
                await self._members.change(change, trio.current_time() + REQUEST_TIMEOUT_S)
                log.info("the cluster knows this member's new addresses")
                return
            except Status as failed:
                log.warning("the cluster does not know this member's new addresses yet", reason=failed.text)
                await trio.sleep(REQUEST_TIMEOUT_S)

    def _update_peers(self) -> None:
        """Update the peer links to the current membership. Stops serving if this node is no longer a
        member."""
        cluster, node_id = self.membership.cluster, self.node.raft.node_id
        if cluster.member(node_id) is None:
            self._links.is_removed.set()
        others = [member for member in self.membership.reachable_members if member.id != node_id]
        self._links.set_peers(
            {member.id: address_of(member.peer_urls[0]) for member in others},
            {member.id: member.name for member in others},
            self.membership.changed_at.entry,
            cluster.removed,
            cluster.payload_format,
        )

    def _services(self) -> list[Service]:
        node = self.node
        headers = self._headers
        state_machine = self._state_machine
        unary, backup_age = self._unary, BackupAge()
        queues = KeyQueues(unary, state_machine, self._publisher)
        backend = NodeBackend(
            node,
            unary,
            self._writes,
            self._session_writes,
            self._gets,
            self._renewals,
            self._ttl_queries,
            headers,
        )
        alarms = AlarmCalls(self._alarms, self._links, self.membership, self._writes, node.raft.node_id)
        table = self._leader_table(alarms, backup_age)
        services = [
            KV(backend).service(),
            Lease(backend, node, lambda: self._config.election_timeout_ms / 1000).service(),
            Lock(queues).service(),
            Election(queues).service(),
            self._watch.service(),
            self._streams.service(),
            table.service(),
            self._members.service(),
            Usage(self.admission, unary, state_machine, backup_age).service(),
            Maintenance(
                node,
                self._writes,
                unary,
                state_machine,
                headers,
                self._store,
                alarms,
                self._defragmenter.defragment,
                self._security.warnings,
            ).service(),
            Auth(node, self._authenticator, unary, self._token_renewals, headers, backup_age).service(),
        ]
        services = [service.wrapped(self._authenticator.guarded) for service in services]
        return with_reflection([*services, Health(node, services, lambda: node.leaving).service()])

    def _leader_table(self, alarms: AlarmCalls, backup_age: BackupAge) -> LeaderTable:
        return LeaderTable(
            self.node,
            self.membership,
            self._history,
            self._config.election_timeout_ms,
            self._counters,
            alarms.raised,
            self._quorum_round_trip_s,
            self._security,
            backup_age,
            self._reporter.report,
        )

    def _load(self) -> dict[str, object]:
        """Return what else may explain a slow request."""
        node = self.node
        return {
            "role": node.soft_state.role.value if node.has_leader else "no leader",
            "commands_pending": len(node.proposals),
            "reads_pending": len(node.reads),
            "last_sync_ms": milliseconds(self._store.log.commits.last_s),
        }

    def _counters(self) -> dict[str, int]:
        return {
            "reads_served": self.node.reads.served,
            **{f"raft_{reason}": count for reason, count in self.node.raft.status().ignored_messages.items()},
            **self._links.counters,
            **self._security.counters(),
        }

    async def _hand_over(self, event: str) -> None:
        """Announce the shutdown and, on a leader, transfer leadership (thesis §3.10), so that clients need
        not wait for an election. Then let watchers know where to resume."""
        self.node.leave()
        log.info(event, name=self._config.name, role=self.node.soft_state.role.value)
        if self.node.leads and len(self.node.raft.voters) > 1:
            successor = self._priority.successor()
            with trio.move_on_after(SHUTDOWN_STEP_S):
                while self.node.soft_state.leader in (None, self.node.raft.node_id):
                    await self.node.attempt_transfer(successor)
                    successor = None  # the preferred member may have stalled, so a retry takes any
            await trio.sleep(config.SHUTDOWN_SETTLE_S)
        with trio.move_on_after(SHUTDOWN_STEP_S / 4):
            await self._watch.hand_over()

    async def _report_status(self, daemon: Daemon) -> None:
        while True:
            changed = self.node.soft_state_changed
            state = self.node.soft_state
            leader = self.membership.name_of(state.leader) if state.leader else "none"
            leaving = ", leaving" if self.node.leaving else ""
            daemon.status(f"{state.role.value}, term {state.term}, leader {leader}{leaving}")
            await changed.wait()
