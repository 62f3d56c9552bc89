"""The part of a proxy that serves one user: its own streams to the nodes, and the services on top of them."""

from typing import NamedTuple

import trio

from proxyd.cluster.leader_link import LeaderLink
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.leader_watch import LeaderWatch
from proxyd.cluster.permanent_errors import Refused
from proxyd.cluster.user_links import UserLinks
from proxyd.routing.connection_state import ConnectionStates
from proxyd.routing.keepalives import KeepAlives
from proxyd.routing.large_ranges import LargeRanges
from proxyd.routing.read_counters import ReadCounters
from proxyd.routing.reads import Reads
from proxyd.routing.unary_calls import Nodes
from proxyd.routing.writes import Writes
from proxyd.security import Security
from proxyd.services.backend import ClusterBackend
from proxyd.services.forwarded import Forwarded
from proxyd.services.keys import KeysService
from proxyd.services.relay import Relay
from proxyd.services.usage import UsageService
from proxyd.siblings.directory import Siblings
from proxyd.watch.shared_watches import SharedWatches, WatchLimits
from proxyd.watch.stream import Watch
from raftd.serving.admission.admission import FairAdmission
from raftd.serving.frontend.backup_age import BackupAge
from raftd.serving.frontend.kv import KV
from raftd.serving.frontend.lease import Lease
from raftd.serving.transport.service import Service
from raftd.shared.tasks.containment import start_supervised


class SharedParts(NamedTuple):
    """What the users of a proxy have in common. None of it depends on anybody's permissions."""

    table: LeaderTable
    admission: FairAdmission
    security: Security | None
    backup_age: BackupAge
    notify_s: float
    siblings: Siblings


class UserProxy:
    """The streams and services of one user. `links` carry the user's credentials, and `refused` is called
    when a node rejects them. `watches` is what the watches of all users have in common; None for the first
    user."""

    def __init__(
        self,
        shared: SharedParts,
        links: LeaderWatch | UserLinks,
        refused: Refused,
        watches: WatchLimits | None = None,
    ) -> None:
        table, forwards = shared.table, shared.security is not None and shared.security.forwards
        self._shared = shared
        self._links = links
        self.leader_link = LeaderLink(table, links.links, refused)
        self.read_counters = ReadCounters(table)
        self.large_ranges = LargeRanges(table, links, self.read_counters)
        self.reads = Reads(table, links.links, self.large_ranges, self.read_counters)
        connections = ConnectionStates()
        self.writes = Writes(table, self.leader_link.pipeline, connections)
        self.nodes = Nodes(table, links, forwards=forwards)
        self.keep_alives = KeepAlives(table, self.nodes, refused)
        self.backend = ClusterBackend(
            table,
            self.reads,
            self.writes,
            connections,
            self.large_ranges,
            self.nodes,
            self.keep_alives,
        )
        self.kv = KV(self.backend)
        self.lease = Lease(self.backend, table, lambda: table.election_timeout_s)
        self.relay = Relay(table, self.leader_link.pipeline, self.reads)
        self.shared_watches = SharedWatches(
            table=table,
            reads=self.reads,
            links=links.links,
            notify_s=shared.notify_s,
            common=watches,
            refused=refused,
        )
        self.watch = Watch(self.shared_watches, table)

    async def run(self) -> None:
        """Run until cancelled. A failed task is restarted, since a proxy has no state that an error could
        corrupt."""
        parts = (
            self._links,
            self.leader_link,
            self.reads,
            self.backend.linearizable_reads,
            self.backend.serializable_reads,
            self.shared_watches,
            self.keep_alives,
        )
        async with trio.open_nursery() as nursery:
            start_supervised(nursery, *[part.run for part in parts])

    async def close(self) -> None:
        """Close the proxy's sessions, within a time limit. Call this while `run` is still running."""
        await self.writes.close()

    def services(self) -> list[Service]:
        """Return the services that depend on the user."""
        table, security, backup_age = self._shared.table, self._shared.security, self._shared.backup_age
        forwarded = Forwarded(
            table=table,
            endpoints=self._links,
            nodes=self.nodes,
            warnings=lambda: security.warnings() if security else [],
        )
        return [
            self.kv.service(),
            KeysService(self.kv).service(),
            UsageService(
                self._shared.admission, table, self.nodes, backup_age, self._shared.siblings
            ).service(),
            self.relay.service(),
            self.watch.service(),
            self.lease.service(),
            *forwarded.services(),
        ]

    def counters(self) -> dict[str, int]:
        return {
            "reads_by_followers": self.read_counters.by_followers,
            "reads_by_leader": self.read_counters.by_leader,
            "reads_moved": self.read_counters.retried,
            "writes": self.writes.executed,
            "commands_relayed": self.relay.commands_relayed,
            "commands_executed": self.relay.commands_executed,
            "commands_pending": len(self.leader_link.pipeline),
            "watches": self.shared_watches.watches,
            "watched_ranges": self.shared_watches.feeds,
            "watch_catch_ups": self.shared_watches.catch_ups,
            "watch_resumptions": self.shared_watches.upstream.resumptions,
        }
