"""Nodes in one process that count down leases."""

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from raftd.core.messages import Entry
from raftd.duties.leases import Leases
from raftd.kv.applied import Applied
from raftd.kv.schema.log_entry import Result
from raftd.node.node import Node
from raftd.node.proposals import Refusal
from raftd.node.read import Read, run_read
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.tasks.containment import supervise
from tests.integration.node.harness import Nodes, running_nodes, submit
from tests.support.waiting import until

ELECTION_TIMEOUT_MS = 300
TTL_S = 5


class Cluster:
    def __init__(self, nodes: Nodes, leases: dict[Node, Leases]) -> None:
        self.nodes = nodes
        self.leases = leases
        self.ended_at: dict[int, float] = {}
        """When a lease's revocation was first applied."""
        for node in nodes.all:
            node.applied.append(self._follow)

    def _follow(self, entry: Entry, applied: Applied) -> None:
        for change in applied.lease_changes:
            if not change.granted:
                self.ended_at.setdefault(change.lease.id, trio.current_time())

    async def end_of(self, lease_id: int) -> float:
        """Does not read, because the virtual clock would jump while a thread reads."""
        await until(lambda: lease_id in self.ended_at)
        return self.ended_at[lease_id]

    async def command(self, kind: int, request: bytes) -> Result:
        answer = await submit(await self.nodes.leader(), kind, request)
        assert not isinstance(answer, Refusal)
        return answer[0]

    async def grant(self, lease_id: int, ttl_s: int = TTL_S) -> None:
        request = rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=ttl_s)
        result = await self.command(Kind.LEASE_GRANT, request.SerializeToString())
        assert result.code == errors.OK

    async def put(self, key: bytes, lease_id: int) -> None:
        request = rpc_pb2.PutRequest(key=key, lease=lease_id)
        assert (await self.command(Kind.PUT, request.SerializeToString())).code == errors.OK

    async def ask(self, lease_id: int, *, renew: bool = False, node: Node | None = None) -> int | None:
        leases = self.leases[node or await self.nodes.leader()]
        times = await leases.times([lease_id], renew=renew, deadline=trio.current_time() + 5)
        return None if times is None else times[0]

    async def granted_ids(self) -> list[int]:
        leader = await self.nodes.leader()
        read = Read(
            lambda transaction, _: leader.state_machine.lease_leases(transaction).SerializeToString(),
            deadline=math.inf,
        )
        found = rpc_pb2.LeaseLeasesResponse.FromString(await run_read(leader.read, read))
        return [lease.ID for lease in found.leases]

    async def value_is_there(self, key: bytes) -> bool:
        leader = await self.nodes.leader()
        request = rpc_pb2.RangeRequest(key=key)
        read = Read(lambda reader, _: b"".join(leader.state_machine.range(reader, request)))
        return rpc_pb2.RangeResponse.FromString(await run_read(leader.read, read)).count == 1

    async def lose_leader(self) -> Node:
        old = await self.nodes.leader()
        self.nodes.network.isolate(old.raft.node_id)
        await self.nodes.leader()
        return old


@asynccontextmanager
async def cluster_of(directory: Path) -> AsyncIterator[Cluster]:
    async with running_nodes(directory) as nodes, trio.open_nursery() as nursery:
        leases = {node: Leases(node, ELECTION_TIMEOUT_MS) for node in nodes.all}
        for each in leases.values():
            nursery.start_soon(supervise, each.run)
        assert not any(node.is_leader for node in nodes.all)  # so they will see the no-op of the first term
        yield Cluster(nodes, leases)
        nursery.cancel_scope.cancel()
