"""Pushes a server's leader table to every proxy and client that watches it.

Changes are sent immediately. Between changes, heartbeats show that the server is alive and carry its applied
index. Heartbeats would be a third of an idle cluster's work, so a node that applies nothing sends fewer of
them to a proxy.

The proxy then notices up to 0.4 s later that the node has fallen silent, or has an alarm.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

import trio

from raftd.serving.frontend.backup_age import BackupAge
from raftd.serving.tls.daemon_certificates import DaemonCertificates
from raftd.serving.transport.service import Service
from raftd.shared import limits
from raftd.shared.pb import table_pb2
from raftd.shared.pb.table_pb2 import CountersReply, CountersRequest, TableUpdate, WatchTableRequest
from raftd.shared.settings.installed_version import installed_release
from raftd.shared.settings.resources import own_resources
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import failing_tasks
from raftd.shared.tasks.event_loop import untested_trio
from raftd.shared.transport.call import Call
from raftd.shared.transport.client.path_probe import PROBE_BYTES

IDLE_AFTER_HEARTBEATS: Final = 20
IDLE_PAUSE_MS: Final = 400
"""The pause between heartbeats, once that many in a row have had no news."""


class TableFrontend(ABC):
    """Handlers of raftd.table.LeaderTable. `counters` returns the counters of this process by name."""

    def __init__(
        self,
        counters: Callable[[], dict[str, int]],
        certificates: DaemonCertificates | None,
        backup_age: BackupAge,
    ) -> None:
        self._certificates = certificates
        self.backup_age = backup_age
        self._counters = counters
        self._pauses: set[trio.CancelScope] = set()
        """The scope in which each watcher waits that has been told of a longer pause between heartbeats."""

    def service(self) -> Service:
        descriptor = table_pb2.DESCRIPTOR.services_by_name["LeaderTable"]
        return Service(descriptor, {"Watch": self.watch, "Counters": self.counters, "Report": self.report})

    async def watch(self, request: WatchTableRequest, call: Call) -> None:
        """Stream updates. A slow watcher skips intermediate states, because each update is built only when it
        can be sent."""
        members_sent: object = None
        applied_index = quiet_heartbeats = 0
        while True:
            # Take the event before sending, which may block, so that no change is missed.
            members, changed, pause = self._members(), self._next_change(), trio.CancelScope()
            update = self._view(with_members=members is not members_sent)
            is_quiet = update.commit_index == update.applied_index == applied_index
            quiet_heartbeats = quiet_heartbeats + 1 if is_quiet else 0
            members_sent, applied_index = members, update.applied_index
            # Only nodes slow their heartbeats down; the updates of a proxy have no member id.
            if request.allows_pauses and update.member_id and quiet_heartbeats >= IDLE_AFTER_HEARTBEATS:
                update.pause_ms = IDLE_PAUSE_MS
                self._pauses.add(pause)
            try:
                await call.send(update)
                pause.deadline = current_time() + limits.TABLE_HEARTBEAT_S + update.pause_ms / 1000
                with pause:
                    await changed.wait()
                    quiet_heartbeats = 0
            finally:
                self._pauses.discard(pause)

    def end_pauses(self) -> None:
        """Send the next heartbeat now to the watchers that were told of a pause."""
        for pause in self._pauses:
            pause.cancel()

    async def counters(self, request: CountersRequest, call: Call) -> CountersReply:
        # A request with padding probes whether the network path carries large messages, so echo it.
        if request.padding:
            return CountersReply(padding=request.padding[:PROBE_BYTES])
        return CountersReply(counters=self._counters())

    async def report(self, request: table_pb2.ReportRequest, call: Call) -> table_pb2.ReportReply:
        own = table_pb2.ServerReport(
            release=await trio.to_thread.run_sync(installed_release),
            resources=await trio.to_thread.run_sync(own_resources),
            table=self._view(with_members=True),
            failing_tasks=failing_tasks(),
            untested_trio=untested_trio(),
        )
        if self._certificates is not None:
            for warning, kind in self._certificates.warnings_with_kinds():
                own.warnings.append(warning)
                own.warning_kinds.append(kind.value)
            own.plaintext_networks.extend(self._certificates.plaintext_networks)
            for version in self._certificates.revocation_lists():
                own.revocation_lists.add(
                    issuer=version.issuer, issued_s=version.issued_s, entries=version.entries
                )
        if (age_s := self.backup_age.seconds()) is not None:
            own.backup_age_ms = int(age_s * 1000)
            own.backup_report_age_ms = int(self.backup_age.report_age_s() * 1000)
            own.backup_oldest_ms = self.backup_age.oldest_ms
            own.backup_missing_bytes = self.backup_age.missing_bytes
            own.backup_space.CopyFrom(self.backup_age.space)
        return table_pb2.ReportReply(servers=[own])

    # Implemented by nodes and proxies.

    @abstractmethod
    def _view(self, *, with_members: bool) -> TableUpdate:
        """Return the current table."""

    @abstractmethod
    def _members(self) -> object:
        """Return an object whose identity changes whenever the membership does."""

    @abstractmethod
    def _next_change(self) -> trio.Event:
        """Return an event that is set at the next change that watchers need immediately."""
