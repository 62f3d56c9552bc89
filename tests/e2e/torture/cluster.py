"""The machines of a run, who leads them, and whether they serve."""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from bench.clusters import process
from bench.clusters.certificates import make_certificates
from bench.clusters.cluster_under_test import ClusterFailed, last_line
from bench.clusters.netns import PEER_PORT, Network
from bench.clusters.records import NodeRecord
from clientctl.client import Client
from clientctl.connection.link import CLUSTER, KV, MAINTENANCE, Link, dialling
from clientctl.errors import KeyValueError
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import AlarmRequest, DeleteRangeRequest, Member, MemberListRequest, RangeRequest
from tests.e2e.torture.clients import CALL_TIMEOUT_S, PASSWORD
from tests.e2e.torture.hardware import build_library
from tests.e2e.torture.links import Links
from tests.e2e.torture.machine import Machine
from tests.e2e.torture.report import Report, Span
from tests.support.programs import installed_packages, unpack_release

PROXIES = 2
DOMAIN = "torture.test"
"""hardware.c resolves these names."""
NODE_FLAGS = ("--snapshot-count", "20", "--watch-progress-notify-interval", "2s")
WAIT_LIMIT_S = 120.0
"""What has not happened after so long counts as never happening, however busy this machine is."""
POLL_S = 0.4
HEARTBEATS_PER_TIMEOUT = 6
PROBE_TIMEOUT_S = 10.0
PROBE = DeleteRangeRequest(key=b"never there")
"""A write that needs a majority and changes nothing."""


class Cluster:
    """`operator` is a client of the proxies whose calls change no key. `earlier` is n1's release, if set.
    The others run `packages`, by default the installation or the checkout."""

    def __init__(
        self,
        network: Network,
        report: Report,
        election_timeout_ms: int,
        earlier: str = "",
        *,
        packages: Path | None = None,
        node_flags: Sequence[str] = NODE_FLAGS,
        proxy_flags: Sequence[str] = (),
        kind: type[Machine] = Machine,
    ) -> None:
        self.report, self.links = report, Links(network)
        folder = self.folder = report.folder / "machines"
        folder.mkdir()
        hosts = {f"n{it}": [network.address(it), f"n{it}.{DOMAIN}"] for it in range(1, network.nodes + 1)}
        proxies = {f"p{it + 1}": ["127.0.0.1"] for it in range(PROXIES)}
        make_certificates(folder, f"bench-{network.run}", hosts, proxies)
        record, library = network.plan(folder, PROXIES), build_library(folder)
        self.tls = record.tls
        heartbeat_ms = election_timeout_ms // HEARTBEATS_PER_TIMEOUT
        flags = (
            *node_flags,
            f"--election-timeout={election_timeout_ms}",
            f"--heartbeat-interval={heartbeat_ms}",
        )
        self._connections: dict[Machine, Link] = {}
        packages = self.packages = packages or installed_packages()
        others = {"n1": unpack_release(earlier, folder)} if earlier else {}
        self.nodes = [
            kind(
                replace(node, argv=(*node.argv, *flags)),
                network.prefixes[node.name],
                library,
                others.get(node.name, packages),
            )
            for node in map(_with_host_names, record.nodes)
        ]
        self.proxies = [
            kind(replace(proxy, argv=(*proxy.argv, *proxy_flags)), (), library, packages)
            for proxy in record.proxies
        ]
        self.machines = [*self.nodes, *self.proxies]
        self.leader = self.nodes[0]
        self._leading: dict[Machine, Span] = {}
        self.operator = self.client_of(self.proxies)

    def client_of(self, machines: Sequence[Machine], user: str = "") -> Client:
        addresses = [machine.address for machine in machines]
        return Client(addresses, tls=self.tls, timeout=CALL_TIMEOUT_S, user=user, password=PASSWORD)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start all processes, and kill them at last. Raises ClusterFailed if one ends without a reason."""
        await self.links.use_cubic()
        try:
            async with self.operator, AsyncExitStack() as stack:
                dial = dialling(self.tls)
                for machine in self.machines:
                    self._connections[machine] = await stack.enter_async_context(dial(machine.address))
                nursery = await stack.enter_async_context(trio.open_nursery())
                nursery.start_soon(self.links.delay_line.run)
                for machine in self.machines:
                    machine.start()
                    nursery.start_soon(self._follow, machine)
                await self.until_whole()
                yield
                nursery.cancel_scope.cancel()
        finally:
            for machine in self.machines:
                if machine.runs:
                    machine.end()
                    machine.child.wait()

    async def until_served(self, machines: Sequence[Machine] = ()) -> None:
        """Wait for a write through a proxy, and then for a linearizable read at each of these machines."""
        await eventually("a write", partial(self.operator.execute_delete, PROBE, timeout=PROBE_TIMEOUT_S))
        for machine in machines:
            read = partial(self.ask, machine, KV["Range"], RangeRequest(key=PROBE.key))
            await eventually(f"a read at {machine.name}", read)

    async def until_serving_or_ended(self, node: Machine) -> None:
        """Wait for a node that may be shutting down, which takes seconds."""

        async def is_decided() -> object:
            request = RangeRequest(key=PROBE.key, serializable=True)
            return not node.runs or await self.ask(node, KV["Range"], request)

        await eventually(f"{node.name} to serve or to end", is_decided)

    async def until_whole(self) -> None:
        """Wait until all machines serve, all nodes vote, and there is no alarm."""
        await self.until_served(self.machines)
        await eventually("all nodes as voters, without an alarm", self._is_whole)

    async def ask(
        self,
        machine: Machine,
        method: MethodDescriptor,
        request: Message,
        metadata: dict[str, str] | None = None,
    ) -> Message:
        """Raises Status."""
        return await self._connections[machine].unary(
            method, request, timeout=PROBE_TIMEOUT_S, metadata=metadata
        )

    async def members(self) -> Sequence[Member]:
        """Raises Status."""
        request = MemberListRequest(linearizable=True)
        return (await self.ask(self.proxies[0], CLUSTER["MemberList"], request)).members

    async def _is_whole(self) -> bool:
        voters = [member for member in await self.members() if not member.isLearner]
        reply = await self.ask(self.proxies[0], MAINTENANCE["Alarm"], AlarmRequest())
        return len(voters) == len(self.nodes) and not reply.alarms

    async def _follow(self, machine: Machine) -> None:
        """Read what a process logs, as long as it does not end without a reason."""
        while machine.runs or machine.may_end:
            for line in machine.read_log():
                if line.get("event") == "role changed":
                    self._note_role(machine, line["role"], line["term"])
            if not machine.runs:
                self._leading.pop(machine, None)
            if machine in self._leading:
                self._leading[machine].ended = self.report.now()
            await trio.sleep(-self.report.now() % POLL_S)
        how = process.how_it_ended(machine.child.returncode)
        raise ClusterFailed(f"{machine.name} {how}: {last_line(machine.log)}")

    def _note_role(self, node: Machine, role: str, term: int) -> None:
        report = self.report
        self._leading.pop(node, None)
        if role != "leader":
            return
        report.say(f"{node.name} leads in term {term}")
        if term in report.leaders:
            report.problems.append(f"term {term} has two leaders")
        if term > max(report.leaders, default=0):
            self.leader = node
        self._leading[node] = report.leaders[term] = Span("leads", [node.name], report.now(), report.now())


def _with_host_names(node: NodeRecord) -> NodeRecord:
    """Let the members know each other by name."""
    named = partial(re.sub, rf"//[\d.]+\.(\d+):{PEER_PORT}", rf"//n\1.{DOMAIN}:{PEER_PORT}")
    flags = zip(("", *node.argv), node.argv, strict=False)
    argv = tuple(it if flag == "--listen-peer-urls" else named(it) for flag, it in flags)
    return replace(node, peer_url=named(node.peer_url), argv=argv)


@contextmanager
def waiting_for(what: str) -> Iterator[None]:
    """Raise ClusterFailed if the block takes too long."""
    with trio.move_on_after(WAIT_LIMIT_S) as scope:
        yield
    if scope.cancelled_caught:
        raise ClusterFailed(f"waited {WAIT_LIMIT_S:g} s for {what}")


async def eventually[T](what: str, attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat an attempt until it returns a reply, or something true. Raises ClusterFailed."""
    last_error = None
    try:
        with waiting_for(what):
            while True:
                try:
                    if (result := await attempt()) or isinstance(result, Message):
                        return result
                except (KeyValueError, Status) as error:
                    last_error = error
                await trio.sleep(POLL_S)
    except ClusterFailed as failed:
        raise ClusterFailed(f"{failed}; last error: {last_error}") from None
