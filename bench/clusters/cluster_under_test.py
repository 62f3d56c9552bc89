"""The cluster under test: its processes, its leader, and node restarts.

`bench.clusters.booting` starts a cluster. `adopted` attaches to one run by `bench cluster`, which
outlives the benchmark. Only etcd's Status call is used, so this works for etcd clusters too.
"""

import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import trio

from bench.clusters import process
from bench.clusters.records import ClusterRecord, NodeRecord, ProxyRecord, read_record, replace_pid
from bench.config import (
    FAILOVER_ENTRIES_BEHIND,
    FAILOVER_POLL_S,
    FAILOVER_STEADY_S,
    STATUS_TIMEOUT_S,
)
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.link import MAINTENANCE, Dial, dialling
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import MoveLeaderRequest, StatusRequest, StatusResponse


class ClusterFailed(Exception):
    """The cluster did not behave as a trial requires. The text is a one-line message for the user."""


@dataclass(slots=True)
class ClusterUnderTest:
    """A running cluster. `directory` is None unless it was adopted. `prefixes` maps process names to wrapper
    commands, such as `ip netns exec`."""

    record: ClusterRecord
    directory: Path | None
    prefixes: Mapping[str, Sequence[str]]
    children: dict[str, subprocess.Popen[bytes]]

    @property
    def dial(self) -> Dial:
        """The dial function for this cluster, with TLS if it uses that."""
        return dialling(self.record.tls)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Return the addresses for clients: the proxies, or the nodes if there are none."""
        return tuple(map(address, self.record.proxies)) or self.node_endpoints

    @property
    def node_endpoints(self) -> tuple[str, ...]:
        """Return the nodes' addresses for clients, which are at the first site."""
        return tuple(parse_endpoint(node.relayed_url or node.client_url) for node in self.record.nodes)

    @property
    def pids(self) -> list[int]:
        """Return the servers' pids."""
        return [entry.pid for entry in self.record.processes if entry is not self.record.relay]

    def signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a node. Raises ClusterFailed if the process is gone."""
        try:
            os.kill(self.record.node(name).pid, number)
        except ProcessLookupError:
            raise ClusterFailed(f"{name} is no longer running") from None

    async def until_gone(self, name: str) -> None:
        if (child := self.children.get(name)) is not None:
            await process.wait(child)
        else:
            await process.until_ended(self.record.node(name).pid)

    def restart(self, name: str) -> None:
        """Restart a node that has exited. Raises ClusterFailed."""
        node = self.record.node(name)
        try:
            if self.directory is None:
                child = process.start(node.argv, Path(node.log), prefix=self.prefixes.get(name, ()))
                self.children[name] = child
            else:
                child = _start_detached(node)
                self.children[name] = child
                replace_pid(self.directory, name, child.pid)
        except OSError as error:
            raise ClusterFailed(f"cannot restart {name}: {error}") from None
        self.record = self.record.with_pids({name: child.pid})

    async def statuses(self) -> dict[str, StatusResponse]:
        """Return the status of each node that answers."""
        answers: dict[str, StatusResponse] = {}

        async def ask(node: NodeRecord) -> None:
            try:
                async with self.dial(address(node)) as channel:
                    answers[node.name] = await channel.unary(
                        MAINTENANCE["Status"], StatusRequest(), timeout=STATUS_TIMEOUT_S
                    )
            except Status:
                return  # a node that does not answer is omitted

        async with trio.open_nursery() as nursery:
            for node in self.record.nodes:
                nursery.start_soon(ask, node)
        return answers

    async def lead_at_first_node(self) -> None:
        """Transfer leadership to the first node. Raises ClusterFailed."""
        first = self.record.nodes[0].name
        leader, statuses = await self.steady_state(FAILOVER_STEADY_S, FAILOVER_ENTRIES_BEHIND)
        if leader == first:
            return
        try:
            request = MoveLeaderRequest(targetID=statuses[first].header.member_id)
            async with self.dial(address(self.record.node(leader))) as channel:
                await channel.unary(MAINTENANCE["MoveLeader"], request, timeout=FAILOVER_STEADY_S)
        except Status as error:
            raise ClusterFailed(f"cannot make {first} the leader: {error}") from None

    async def until_steady(self, timeout_s: float, entries_behind: int) -> str:
        """Wait until all nodes agree on a leader and none lags, and return the leader's name. Raises
        ClusterFailed."""
        leader, _ = await self.steady_state(timeout_s, entries_behind)
        return leader

    async def steady_state(
        self, timeout_s: float, entries_behind: int
    ) -> tuple[str, dict[str, StatusResponse]]:
        """Like `until_steady`, but also return every node's status, which a later poll may lack."""
        silent_names: list[str] = []
        with trio.move_on_after(timeout_s):
            while True:
                statuses = await self.statuses()
                silent_names = [node.name for node in self.record.nodes if node.name not in statuses]
                leaders = {status.leader for status in statuses.values()}
                applied_indexes = [status.raftAppliedIndex for status in statuses.values()]
                if len(statuses) == len(self.record.nodes) and len(leaders) == 1 and 0 not in leaders:
                    by_id = {status.header.member_id: name for name, status in statuses.items()}
                    leader = by_id.get(leaders.pop())
                    if leader is not None and max(applied_indexes) - min(applied_indexes) <= entries_behind:
                        return leader, statuses
                await trio.sleep(FAILOVER_POLL_S)
        who = f": {', '.join(silent_names)} did not answer" if silent_names else ""
        raise ClusterFailed(f"the members are not all running and in agreement after {timeout_s:g} s{who}")


def address(entry: NodeRecord | ProxyRecord) -> str:
    return parse_endpoint(entry.client_url)


def _start_detached(node: NodeRecord) -> subprocess.Popen[bytes]:
    """Start a process that outlives the benchmark. The cluster's launcher finds its pid in the record, and
    stops it."""
    with Path(node.log).open("ab") as output:
        return subprocess.Popen(
            node.argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0
        )


def adopted(directory: Path) -> ClusterUnderTest:
    """Attach to the cluster run by `bench cluster --data-dir DIRECTORY`. Raises ClusterFailed."""
    try:
        return ClusterUnderTest(read_record(directory), directory, prefixes={}, children={})
    except FileNotFoundError:
        raise ClusterFailed(f"no raftd-bench cluster is running in {directory}") from None
    except (ValueError, KeyError, TypeError, OSError) as error:
        raise ClusterFailed(f"{directory}/cluster.json cannot be read: {error}") from None


def last_line(log: Path) -> str:
    lines = log.read_text(errors="replace").strip().splitlines()
    return lines[-1] if lines else "its log is empty"
