"""A proxyd without its network: the leader table, the links and services that depend on it, and their tasks.

`proxyd.server` gives it the real way to dial and serves its services; tests give it fake nodes.
"""

import secrets
from collections.abc import Sequence

import structlog
import trio

from proxyd.cluster.dial import Dial
from proxyd.cluster.endpoints import Endpoints
from proxyd.cluster.followed_links import FollowedLinks
from proxyd.cluster.leader_link import LeaderLink
from proxyd.cluster.leader_table import LeaderTable
from proxyd.routing.keep_alives import KeepAlives
from proxyd.routing.large_ranges import LargeRanges
from proxyd.routing.reads import ConnectionStates, Reads
from proxyd.routing.unary_calls import Nodes
from proxyd.routing.writes import Writes
from proxyd.security import Security
from proxyd.services.alarms import Alarms
from proxyd.services.backend import ClusterBackend
from proxyd.services.forwarded import Forwarded
from proxyd.services.keys import KeysService
from proxyd.services.leader_table import TableService
from proxyd.services.session_stream import Relay
from proxyd.watch.shared_watches import SharedWatches
from proxyd.watch.stream import Watch
from raftd.shared.front.health import Health
from raftd.shared.front.kv import KV
from raftd.shared.front.lease import Lease
from raftd.shared.limits import WATCH_NOTIFY_S
from raftd.shared.process.kept_running import kept_running
from raftd.shared.transport.service import Service


class Proxy:
    """One proxyd. `addresses` are "host:port" of nodes, any of which may be down. With `shared` it has
    connections of its own, and what another one knows of the nodes. Idle watches that ask for it are told of
    their progress every `notify_s`."""

    def __init__(
        self,
        addresses: Sequence[str],
        dial: Dial,
        log: structlog.stdlib.BoundLogger,
        security: Security | None = None,
        *,
        shared: "Proxy | None" = None,
        notify_s: float = WATCH_NOTIFY_S,
    ) -> None:
        # Random and never configured: it only distinguishes this process from every other one.
        self.id: str = secrets.token_hex(8) if shared is None else shared.id
        self.table: LeaderTable = LeaderTable() if shared is None else shared.table
        links: Endpoints | FollowedLinks
        if shared is None:
            self.endpoints = links = Endpoints(addresses, self.table, dial, self.id, log)
        else:
            self.endpoints, links = shared.endpoints, FollowedLinks(shared.endpoints, self.table, dial)
        self._links = links
        self.leader_link = LeaderLink(self.table, dial)
        self.reads = Reads(self.table, links.links)
        connections = ConnectionStates()
        self.writes = Writes(self.table, self.leader_link.pipeline, connections)
        self.large_ranges = LargeRanges(self.table, links, self.reads)
        self.reads.fetch = self.large_ranges.fetch
        self.nodes = Nodes(self.table, links, forwards=security is not None and security.forwards)
        self.keep_alives = KeepAlives(self.table, self.nodes)
        self.backend = ClusterBackend(
            self.table, self.reads, self.writes, connections, self.large_ranges, self.nodes, self.keep_alives
        )
        self.read_durations, self.write_durations = durations = (
            self.backend.read_durations,
            self.backend.write_durations,
        )
        self.kv = KV(self.backend, self.backend.kv_starts)
        self.lease = Lease(self.backend, self.backend.lease_starts)
        self.keys = KeysService(self.kv)
        self._security = security
        warnings = list if security is None else security.warnings
        self._forwarded = Forwarded(self.table, links, self.nodes, warnings)
        self.alarms = Alarms(self.table, self.nodes)
        self.relay = Relay(self.table, self.leader_link.pipeline, self.reads, *durations)
        self.shared_watches: SharedWatches = SharedWatches(
            self.table,
            self.reads,
            links.links,
            notify_s if shared is None else shared.shared_watches.notify_s,
        )
        self.watch = Watch(self.shared_watches, self.table)
        self.table_service = TableService(self.table, self.id, self.counters)
        self.health = Health(self.table, self._checked_services())

    async def run(self) -> None:
        """Run until cancelled. A proxy has nothing that an error could endanger."""
        parts = (
            self._links,
            self.leader_link,
            self.writes,
            self.reads,
            self.backend.unary_reads,
            self.shared_watches,
            self.keep_alives,
        )
        async with trio.open_nursery() as nursery:
            for part in parts:
                nursery.start_soon(kept_running, part.run)

    async def close(self) -> None:
        """End the proxy's sessions, while `run` still runs. Bounded in time."""
        await self.writes.close()

    def services(self) -> list[Service]:
        """Return the services. Methods without a handler answer that they are not implemented."""
        return [*self._checked_services(), self.health.service()]

    def _checked_services(self) -> list[Service]:
        """Return those for whose health clients may ask."""
        return [
            self.kv.service(),
            self.keys.service(),
            self.relay.service(),
            self.table_service.service(),
            self.watch.service(),
            self.lease.service(),
            *self._forwarded.services(),
        ]

    def counters(self) -> dict[str, int]:
        """Return counters since the start of this process."""
        return {
            "reads_by_followers": self.reads.by_followers,
            "reads_by_leader": self.reads.by_leader,
            "reads_moved": self.reads.moved,
            "writes": self.writes.executed,
            "commands_relayed": self.relay.relayed,
            "leader_changes": self.table.leader_changes,
            "watches": self.shared_watches.watches,
            "watched_ranges": self.shared_watches.feeds,
            "watch_catch_ups": self.shared_watches.catch_ups,
            "watch_resumptions": self.shared_watches.upstream.resumptions,
            **({} if self._security is None else self._security.counters()),
        }
