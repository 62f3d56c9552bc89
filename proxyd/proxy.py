"""Wires up a proxy, independent of the network: the leader table, and a `UserProxy` for each user.

`proxyd.server` supplies the real dialer and serves the services; tests supply fake nodes.
"""

import secrets
from collections import Counter
from collections.abc import Mapping, Sequence, Set
from functools import cached_property

import structlog

from proxyd.cluster.dial import Dial
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.leader_watch import LeaderWatch
from proxyd.cluster.permanent_errors import Refused, ignore
from proxyd.cluster.user_links import UserLinks
from proxyd.security import Security
from proxyd.services.alarms import Alarms
from proxyd.services.leader_table import TableService
from proxyd.siblings.directory import REPORT, TOP, Siblings
from proxyd.user_proxy import SharedParts, UserProxy
from proxyd.watch.stream import WatchStream
from raftd.serving.admission.admission import FairAdmission
from raftd.serving.frontend.backup_age import BackupAge
from raftd.serving.frontend.health import Health
from raftd.serving.frontend.reflection import with_reflection
from raftd.serving.transport.balancer import Balancer
from raftd.serving.transport.service import Service
from raftd.shared.limits import WATCH_NOTIFY_S
from raftd.shared.pb.usage_pb2 import TopRequest, TopResponse
from raftd.shared.transport.call import Call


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
        notify_s: float = WATCH_NOTIFY_S,
        admission: FairAdmission | None = None,
        table: LeaderTable | None = None,
        siblings: Siblings | None = None,
        balancer: Balancer | None = None,
    ) -> None:
        self.siblings = siblings or Siblings()
        self.balancer = balancer or Balancer()
        self.admission = admission or FairAdmission()
        self.id = secrets.token_hex(8)
        """Random and never configured: it only distinguishes this process from every other one."""
        self.table = table or LeaderTable(endpoints=addresses)
        self.endpoints = LeaderWatch(
            addresses=addresses, table=self.table, dial=dial, proxy_id=self.id, log=log
        )
        self.backup_age = BackupAge()
        self._security = security
        self.plaintext_networks = [] if security is None else security.plaintext_networks
        self._shared = SharedParts(
            table=self.table,
            admission=self.admission,
            security=security,
            backup_age=self.backup_age,
            notify_s=notify_s,
            siblings=self.siblings,
        )
        self.anonymous = UserProxy(self._shared, self.endpoints, ignore)
        """Serves the callers without credentials."""
        self.users: set[UserProxy] = set()
        self._counters_of_removed_users: Counter[str] = Counter()
        self.alarms = Alarms(self.table, self.anonymous.nodes)
        self.table_service = TableService(
            table=self.table,
            proxy_id=self.id,
            counters=self.counters,
            certificates=security,
            backup_age=self.backup_age,
            nodes=self.endpoints,
            siblings=self.siblings,
            balancer=self.balancer,
        )

    async def run(self) -> None:
        """Watch the leader table and serve anonymous callers, until cancelled."""
        await self.anonymous.run()

    def services(self) -> list[Service]:
        """Return all services, as anonymous callers get them. Methods without a handler return
        UNIMPLEMENTED."""
        return with_reflection([*self.checked_services(), self.health.service()])

    def sibling_services(self) -> list[Service]:
        """Return the services that sibling proxies may call. The answers are about this process alone."""

        async def top(request: TopRequest, call: Call) -> TopResponse:
            return self.admission.top(request.rows)

        return [
            Service(REPORT.containing_service, {REPORT.name: self.table_service.own_report}),
            Service(TOP.containing_service, {TOP.name: top}),
        ]

    def end_session_streams(self, peers: Set[str]) -> None:
        """Have the library's clients at these peers continue their sessions on new streams."""
        for proxy in (self.anonymous, *self.users):
            proxy.relay.end_streams(peers)

    @cached_property
    def health(self) -> Health:
        return Health(self.table, self.checked_services())

    def checked_services(self) -> list[Service]:
        """Return the services whose health clients may check."""
        return [*self.anonymous.services(), self.table_service.service()]

    def counters(self) -> dict[str, int]:
        """Return the counters since the process started, summed over all users."""
        counters = self._counters_of_removed_users.copy()
        for proxy in (self.anonymous, *self.users):
            counters.update(proxy.counters())
        counters["leader_changes"] = self.table.leader_changes
        return {**counters, **({} if self._security is None else self._security.counters())}

    def watch_streams(self) -> list[WatchStream]:
        """Return the open watch streams of all users."""
        return [stream for proxy in (self.anonymous, *self.users) for stream in proxy.watch.streams]

    def add_user(self, credentials: Mapping[str, str], refused: Refused) -> UserProxy:
        """Return a new `UserProxy` for the user with this metadata. The caller must run it."""
        links = UserLinks(self.table, self.endpoints.links, credentials, refused)
        proxy = UserProxy(self._shared, links, refused, self.anonymous.shared_watches.common)
        self.users.add(proxy)
        return proxy

    def remove_user(self, proxy: UserProxy) -> None:
        """Remove a user's proxy that has stopped, keeping its counts."""
        self.users.remove(proxy)
        self._counters_of_removed_users.update(proxy.counters())
