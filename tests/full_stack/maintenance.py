"""Raises and clears alarms, defragments, saves backups, and checks what servers report as their health."""

import math
from contextlib import AbstractAsyncContextManager, closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import trio

from clientctl.errors import KeyValueError
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.client.channel import connect
from tests.full_stack.actor import RETRY_S
from tests.full_stack.addresses import OPERATOR, endpoint_of, host_of
from tests.full_stack.cluster import Cluster
from tests.full_stack.connections import Plain
from tests.full_stack.json_link import Request
from tests.full_stack.root_actor import RootActor
from tests.full_stack.vocabulary import PROXIES, means

TIMEOUT_S = 3.0


class Backup(NamedTuple):
    path: Path
    cluster_id: int
    least_revision: int
    """The highest that was acknowledged before it was requested; 0 if its node said that it had no quorum."""
    known_since: float
    """It has the users and roles of some time from this one to `ended`."""
    ended: float


class Operator(RootActor):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(OPERATOR, cluster)
        self.backups: list[Backup] = []
        self.has_raised_alarm = False

    @means("raises NOSPACE for {seconds} s", 2, "alarms")
    async def raise_alarm_briefly(self, seconds: float) -> None:
        await self.raise_alarm()
        await trio.sleep(min(seconds, 1.0))
        await self.clear_alarms()

    @means("raises NOSPACE", 1, "alarms")
    async def raise_alarm(self) -> None:
        self.has_raised_alarm = True
        self.story.count("alarms")
        await self.ask(rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE"))

    async def clear_alarms(self) -> None:
        for alarm in await self._alarms():
            await self.ask(rpc.AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm))

    @means("defragments {node}", 2, "defragmentation")
    async def defragment(self, node: str) -> None:
        async with self._at(node) as connection:
            result = await self.ask(rpc.DefragmentRequest(), connection)
        self.story.count("defragmentations", not isinstance(result, KeyValueError))

    @means("saves a backup from {server}", 2, "backups")
    async def save_backup(self, server: str) -> None:
        begun = self.story.now
        with trio.move_on_after(TIMEOUT_S), suppress(KeyValueError):
            async with self._at(server) as connection:
                parts = await connection.download(rpc.SnapshotRequest())
            path, cluster_id = self.cluster.folder / f"backup-{len(self.backups)}", parts[0].header.cluster_id
            path.write_bytes(b"".join(part.blob for part in parts))
            if parts[0].HasField("unapplied_entries"):
                self.story.count("backups without a quorum")
                begun = -math.inf
            headers = [
                it.response.header
                for it in self.cluster.history.calls
                if it.response is not None and it.ended < begun
            ]
            least = max((it.revision for it in headers if it.cluster_id == cluster_id), default=0)
            self.backups.append(Backup(path, cluster_id, least, begun, self.story.now))
            self.story.count("backups")

    async def insist_on_backup(self, server: str) -> None:
        count = len(self.backups)
        while len(self.backups) == count:
            await self.save_backup(server)
            await trio.sleep(RETRY_S)

    @means("checks the health of {server}", 4, "health")
    async def check_health(self, server: str) -> None:
        name, begun = self.cluster.server_in(server), self.cluster.world.now
        if await self._is_healthy(name) and self._is_cut_off(name, begun):
            self.story.fail("a server that is cut off reports health", name)

    async def await_true_health(self, nodes: list[str]) -> None:
        """Wait until each server of a healed cluster reports health if and only if there is no alarm."""
        for name in (*self.cluster.proxies, *nodes):
            while await self._is_healthy(name) is not (not await self._alarms()):
                await trio.sleep(RETRY_S)

    async def await_shown_unhealthy(self, name: str) -> None:
        """Wait until a proxy's status page no longer shows a node that is cut off as healthy."""
        await self.check_health(name)
        while True:
            page = await self._page(PROXIES[0], "/status.json") or {}
            if page.get("leader") and all(
                it["state"] != "healthy" for it in page["members"] if it["name"] == name
            ):
                return
            await trio.sleep(RETRY_S)

    async def await_no_alarms(self) -> None:
        while await self._alarms():
            await self.clear_alarms()

    async def _alarms(self) -> list[rpc.AlarmMember]:
        while isinstance(listed := await self.ask(rpc.AlarmRequest()), KeyValueError):
            continue
        if any(it.alarm != rpc.NOSPACE or not self.has_raised_alarm for it in listed.alarms):
            self.story.fail("an alarm has no cause", str(listed))
        return list(listed.alarms)

    async def _is_healthy(self, name: str) -> bool | None:
        """Return what /health says; None without an answer."""
        if not (report := await self._page(name, "/health")):
            return None
        self.story.count("health reports")
        self.story.tell(f"{name} reports {report}")
        return report.get("health") == "true"

    async def _page(self, name: str, path: str) -> dict[str, Any] | None:
        with (
            trio.move_on_after(TIMEOUT_S),
            suppress(Status),
            closing(Request(endpoint_of(name), path)) as request,
        ):
            await request.start("GET")
            return await request.next_object()
        return None

    def _is_cut_off(self, name: str, since: float) -> bool:
        """True if the server needs other nodes for a quorum, and has heard from none since a world time."""
        cluster = self.cluster
        others = [node for node in cluster.nodes if node != name]
        links = [cluster.network.link(host_of(node), host_of(name)) for node in others]
        may_be_alone = len(cluster.first_nodes) == 1 or any(
            it.may_be_removed for it in cluster.servers.values()
        )
        return (name in PROXIES or not may_be_alone) and all(it.cuts and it.cut_since < since for it in links)

    def _at(self, server: str) -> AbstractAsyncContextManager[Plain]:
        return Plain.to(connect, [endpoint_of(self.cluster.server_in(server))], self.account)
