"""Runs a node with its services and duties, and shuts them down gracefully.

A stopping leader hands over first, and serves a moment longer, so that its clients find the successor. If no
transfer succeeds within a second, it stops anyway, and the others hold an election.
"""

from functools import partial
from typing import Final

import trio

from raftd import config
from raftd.lifecycle.assembly.core import build_core
from raftd.lifecycle.assembly.duties import build_duties
from raftd.lifecycle.assembly.services import build_services
from raftd.lifecycle.client_ports import ClientPorts
from raftd.lifecycle.first_start import warn_if_members_unlisted
from raftd.lifecycle.former_cluster import FormerCluster
from raftd.lifecycle.open_port import require_users, urls_that_need_users
from raftd.lifecycle.root_password import enable_authentication
from raftd.monitoring.liveness import why_not_alive
from raftd.options import NodeConfiguration
from raftd.peers.links import FORKS_LEVEL
from raftd.security import Security
from raftd.services.peer import PeerService
from raftd.serving.events import any_of
from raftd.serving.process.daemon import Daemon
from raftd.serving.process.monitoring import Monitoring
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_TIMEOUT_S, SHUTDOWN_STEP_S
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import start_supervised, task_owner
from raftd.store import Recovered, Store, is_fatal_store_error

log = get_logger()

HANDOVER_S: Final = SHUTDOWN_STEP_S
"""How long a stopping leader waits for a successor."""


class Server:
    """A node and its services, created once the cluster is known."""

    def __init__(
        self,
        configuration: NodeConfiguration,
        security: Security,
        store: Store,
        recovered: Recovered,
        peer_service: PeerService,
        recovery: peer_pb2.Recovery | None,
    ) -> None:
        self._config = configuration
        self._peer_service = peer_service
        self.core = build_core(configuration, security, store, recovered)
        self.duties = build_duties(self.core, security.dial)
        self.services = build_services(self.core, self.duties, security)
        self._ports = ClientPorts(self.core, self.services, security)
        self._former_cluster = FormerCluster(self.core, recovery)
        self.node, self.membership, self.admission = self.core.node, self.core.membership, self.core.admission
        security.clients.has_users = lambda: self.node.policy.enabled

    async def run(self, daemon: Daemon, monitoring: Monitoring) -> None:
        """Serve until asked to stop, then shut down gracefully."""
        # The owner must not be the node itself, which the context would keep in memory after a restart.
        task_owner.set(object())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.node.run)
            daemon.why_not_alive = lambda: why_not_alive(self.core.store, self.node)
            tasks = [
                part.run for part in (*self.duties, self.core.links, self.admission, self._former_cluster)
            ]
            start_supervised(nursery, *tasks, *self.services.tasks, is_fatal=is_fatal_store_error)
            self._peer_service.parts = self.services.for_peers
            report_status = partial(self._report_status, daemon)
            start_supervised(nursery, self._track_membership, self._publish_urls, report_status)
            async with trio.open_nursery() as serving:
                if self._config.root_password or urls_that_need_users(self._config):
                    # Waiting for authentication may take long, and must not delay a shutdown.
                    serving.start_soon(self._serve_with_users, serving, daemon, monitoring)
                else:
                    await self._serve_clients(serving, daemon, monitoring)
                await any_of(
                    daemon.shutdown_requested, self.duties.fetcher.is_ready, self.core.links.is_removed
                )
                if daemon.shutdown_forced:
                    log.info("stopping without transferring leadership", name=self._config.name)
                elif daemon.shutdown_requested.is_set():
                    await self._hand_over("stopping")
                elif self.duties.fetcher.is_ready.is_set():
                    await self._hand_over("restarting from the snapshot")
                else:
                    self.node.is_removed = True
                    await self._answer_removal()
                serving.cancel_scope.cancel()  # cancelling makes the ports drain their calls
            nursery.cancel_scope.cancel()

    async def _serve_with_users(self, serving: trio.Nursery, daemon: Daemon, monitoring: Monitoring) -> None:
        password = self._config.root_password
        if not self.node.policy.enabled and (password or len(self.membership.members) > 1):
            daemon.status(f"joining the cluster, to {'enable' if password else 'check'} authentication")
            daemon.ready()  # report ready now, or starting the members one by one would block forever
        if password:
            await enable_authentication(self.node, self.services.auth.change, password)
        else:
            await require_users(self._config, self.node, self.services.auth.latest_policy)
        daemon.status(self._status())
        await self._serve_clients(serving, daemon, monitoring)

    async def _serve_clients(self, serving: trio.Nursery, daemon: Daemon, monitoring: Monitoring) -> None:
        await self._former_cluster.listen()
        await serving.start(self._ports.run, monitoring)
        daemon.ready()
        start_supervised(serving, self._announce_readiness)

    @property
    def has_obsolete_data(self) -> bool:
        """True if this member was removed by a cluster that has all of its committed writes."""
        cluster_has_all_writes = (
            not self.core.links.is_left_out and self.membership.cluster.payload_format >= FORKS_LEVEL
        )
        return self.node.is_removed and cluster_has_all_writes

    async def _answer_removal(self) -> None:
        """Wait until the reply to this member's removal has been sent. Draining the ports would not be
        enough, because a proxy disconnects as soon as its streams end."""
        with trio.move_on_after(SHUTDOWN_STEP_S):
            await self.services.members.wait_for_removals()
        await trio.sleep(config.SHUTDOWN_SETTLE_S)

    async def _announce_readiness(self) -> None:
        """As soon as there is a leader, log etcd's "ready" line, which some tools wait for."""
        while not self.node.soft_state.leader:
            await self.node.soft_state_changed.wait()
        log.info("ready to serve client requests", name=self._config.name)

    async def _track_membership(self) -> None:
        """Track membership changes, until cancelled."""
        while True:
            self.core.update_peers()
            self.node.announce()
            warn_if_members_unlisted(self._config, self.membership.members)
            await self.membership.changed.wait()

    async def _publish_urls(self) -> None:
        """Publish this member's URLs to the cluster, if they have changed since its last start."""
        change = peer_pb2.MemberChange(
            action=peer_pb2.MemberChange.UPDATE,
            id=self.node.node_id,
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
                await self.services.members.change_at_leader(change, current_time() + REQUEST_TIMEOUT_S)
                log.info("this member's new addresses have been published to the cluster")
                return
            except Status as failed:
                log.warning(
                    "this member's new addresses have not been published to the cluster yet",
                    reason=failed.text,
                )
                await trio.sleep(REQUEST_TIMEOUT_S)

    async def _hand_over(self, event: str) -> None:
        """Announce the shutdown and, on a leader, transfer leadership (thesis §3.10), so that clients need
        not wait for an election. Then let watchers know where to resume."""
        self.node.leave()
        log.info(event, name=self._config.name, role=self.node.soft_state.role.value)
        if self.node.is_leader and len(self.node.voters) > 1:
            successor = self.duties.priority.successor()
            with trio.move_on_after(HANDOVER_S):
                while self.node.soft_state.leader in (None, self.node.node_id):
                    await self.node.attempt_transfer(successor)
                    # The preferred member may have stalled, so a retry accepts any successor.
                    successor = None
            await trio.sleep(config.SHUTDOWN_SETTLE_S)
        await self._ports.hand_over_watches()

    async def _report_status(self, daemon: Daemon) -> None:
        while True:
            changed = self.node.soft_state_changed
            daemon.status(self._status())
            await changed.wait()

    def _status(self) -> str:
        state = self.node.soft_state
        leader = self.membership.name_of(state.leader) if state.leader else "none"
        leaving = ", leaving" if self.node.is_leaving else ""
        sick = f", {self.node.health.condition}" if self.node.health.condition else ""
        return f"{state.role.value}, term {state.term}, leader {leader}{leaving}{sick}"
