"""Wires up a proxy, independent of the network: the leader table, the links and services that depend on it,
and their tasks.

`proxyd.server` supplies the real dialer and serves the services; tests supply fake nodes.
"""

import secrets
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

import structlog
import trio

from proxyd.cluster.dial import Dial
from proxyd.cluster.leader_link import LeaderLink
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.leader_watch import LeaderWatch
from proxyd.cluster.permanent_errors import Refused, ignore
from proxyd.cluster.user_links import UserLinks
from proxyd.routing.connection_state import ConnectionStates
from proxyd.routing.keepalives import KeepAlives
from proxyd.routing.large_ranges import LargeRanges
from proxyd.routing.read_counters import ReadCounters
from proxyd.routing.reads import Reads
from proxyd.routing.unary_calls import Nodes
from proxyd.routing.writes import Writes
from proxyd.security import Security
from proxyd.services.alarms import Alarms
from proxyd.services.backend import ClusterBackend
from proxyd.services.forwarded import Forwarded
from proxyd.services.keys import KeysService
from proxyd.services.latency import Latencies
from proxyd.services.leader_table import TableService
from proxyd.services.relay import Relay
from proxyd.services.usage import UsageService
from proxyd.watch.shared_watches import SharedWatches
from proxyd.watch.stream import Watch, WatchStream
from raftd.shared.admission.admission import FairAdmission
from raftd.shared.frontend.backup_age import BackupAge
from raftd.shared.frontend.health import Health
from raftd.shared.frontend.kv import KV
from raftd.shared.frontend.lease import Lease
from raftd.shared.frontend.reflection import with_reflection
from raftd.shared.limits import WATCH_NOTIFY_S
from raftd.shared.tasks.containment import (
    start_supervised,
)
from raftd.shared.transport.service import Service


class UserOf(NamedTuple):
    """Makes a `Proxy` the per-user proxy within `proxy`. The other fields are passed to `UserLinks`."""

    proxy: "Proxy"
    credentials: Mapping[str, str]
    refused: Refused


class Proxy:
    """One proxyd. `addresses` are the "host:port" of nodes, any of which may be down. Idle watches that
    request progress notifications get one every `notify_s`."""

    def __init__(
        self,
        addresses: Sequence[str],
        dial: Dial,
        log: structlog.stdlib.BoundLogger,
        security: Security | None = None,
        *,
        user: UserOf | None = None,
        notify_s: float = WATCH_NOTIFY_S,
        admission: FairAdmission | None = None,
        table: LeaderTable | None = None,
    ) -> None:
        self._links: LeaderWatch | UserLinks
        if user is None:
            self.admission: FairAdmission = admission or FairAdmission()
            # Random and never configured: it only distinguishes this process from every other one.
            self.id: str = secrets.token_hex(8)
            self.table: LeaderTable = table or LeaderTable()
            self.endpoints = self._links = LeaderWatch(addresses, self.table, dial, self.id, log)
            self.read_durations: Latencies = Latencies()
            self.write_durations: Latencies = Latencies()
            self.backup_age: BackupAge = BackupAge()
        else:
            whole = user.proxy
            self.admission, self.id, self.table = whole.admission, whole.id, whole.table
            self.endpoints, self.backup_age = whole.endpoints, whole.backup_age
            self.read_durations, self.write_durations = whole.read_durations, whole.write_durations
            self._links = UserLinks(self.table, self.endpoints.links, user.credentials, user.refused)
        self._security = security
        self.users: set[Proxy] = set()
        """The per-user proxies within this one."""
        self._ended_users: Counter[str] = Counter()
        self._make_routing(ignore if user is None else user.refused)
        self._make_services(user, notify_s)

    def _make_routing(self, refused: Refused) -> None:
        links, security = self._links, self._security
        self.leader_link = LeaderLink(self.table, links.links, refused)
        self.read_counters = ReadCounters(self.table)
        self.large_ranges: LargeRanges = LargeRanges(self.table, links, self.read_counters)
        self.reads = Reads(self.table, links.links, self.large_ranges, self.read_counters)
        connections = ConnectionStates()
        self.writes = Writes(self.table, self.leader_link.pipeline, connections)
        self.nodes = Nodes(self.table, links, forwards=security is not None and security.forwards)
        self.keep_alives = KeepAlives(self.table, self.nodes, refused)
        self.backend = ClusterBackend(
            self.table,
            self.reads,
            self.writes,
            connections,
            self.large_ranges,
            self.nodes,
            self.keep_alives,
            self.read_durations,
            self.write_durations,
        )

    def _make_services(self, user: UserOf | None, notify_s: float) -> None:
        table, links = self.table, self._links
        self.kv = KV(self.backend)
        self.lease = Lease(self.backend, table, lambda: table.election_timeout_s)
        self.keys = KeysService(self.kv)
        warnings = list if self._security is None else self._security.warnings
        self._forwarded = Forwarded(table, links, self.nodes, warnings, self.backup_age)
        self.alarms = Alarms(table, self.nodes)
        self.relay = Relay(
            table, self.leader_link.pipeline, self.reads, self.read_durations, self.write_durations
        )
        self.shared_watches: SharedWatches
        if user is None:
            self.shared_watches = SharedWatches(table, self.reads, links.links, notify_s)
        else:
            all_watches = user.proxy.shared_watches
            self.shared_watches = SharedWatches(
                table, self.reads, links.links, all_watches.notify_s, all_watches.common, user.refused
            )
        self.watch = Watch(self.shared_watches, table)
        self.table_service = TableService(
            table, self.id, self.counters, self._security, self.backup_age, self.endpoints
        )

    async def run(self) -> None:
        """Run until cancelled. A failed task is restarted, since a proxy has no state that an error could
        corrupt."""
        parts = (
            self._links,
            self.leader_link,
            self.reads,
            self.backend.unary_reads,
            self.shared_watches,
            self.keep_alives,
        )
        async with trio.open_nursery() as nursery:
            start_supervised(nursery, *[part.run for part in parts])

    async def close(self) -> None:
        """Close the proxy's sessions, within a time limit. Call this while `run` is still running."""
        await self.writes.close()

    def services(self) -> list[Service]:
        """Return all services. Methods without a handler return UNIMPLEMENTED."""
        return with_reflection([*self.checked_services(), self.health.service()])

    @cached_property
    def health(self) -> Health:
        return Health(self.table, self.checked_services())

    def checked_services(self) -> list[Service]:
        """Return the services whose health clients may check."""
        return [
            self.kv.service(),
            self.keys.service(),
            UsageService(self.admission, self.table, self.nodes, self.backup_age).service(),
            self.relay.service(),
            self.table_service.service(),
            self.watch.service(),
            self.lease.service(),
            *self._forwarded.services(),
        ]

    def counters(self) -> dict[str, int]:
        """Return the counters since the process started, summed over all users."""
        counters = self._ended_users.copy()
        for proxy in (self, *self.users):
            counters.update(proxy._own_counters())
        counters["leader_changes"] = self.table.leader_changes
        return {**counters, **({} if self._security is None else self._security.counters())}

    def watch_streams(self) -> list[WatchStream]:
        """Return the open watch streams of all users."""
        return [stream for proxy in (self, *self.users) for stream in proxy.watch.streams]

    def remove_user(self, proxy: "Proxy") -> None:
        """Remove a user's proxy that has stopped, keeping its counts."""
        self.users.remove(proxy)
        self._ended_users.update(proxy._own_counters())

    def _own_counters(self) -> dict[str, int]:
        return {
            "reads_by_followers": self.read_counters.by_followers,
            "reads_by_leader": self.read_counters.by_leader,
            "reads_moved": self.read_counters.retried,
            "writes": self.writes.executed,
            "commands_relayed": self.relay.relayed,
            "commands_pending": len(self.leader_link.pipeline),
            "watches": self.shared_watches.watches,
            "watched_ranges": self.shared_watches.feeds,
            "watch_catch_ups": self.shared_watches.catch_ups,
            "watch_resumptions": self.shared_watches.upstream.resumptions,
        }
