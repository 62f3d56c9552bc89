"""etcd's Maintenance service."""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from raftd.kv import StateMachine
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.read import Cost, Read
from raftd.services.admin.alarm import AlarmCalls
from raftd.services.admin.downgrade import refusal
from raftd.services.admin.snapshots import Snapshots
from raftd.services.response_header import Headers
from raftd.services.unary import Unary
from raftd.services.writes import Writes
from raftd.serving.frontend.parsing import parse
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.etcd.version import ETCD_VERSION
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport.call import Call
from raftd.store import Store

RECENT_HASHES: Final = 10
"""How many results of HashKV are remembered, as in etcd."""


class Maintenance:
    """Handlers of etcdserverpb.Maintenance. `warnings` returns further problems for Status to report."""

    def __init__(
        self,
        node: Node,
        writes: Writes,
        unary: Unary,
        state_machine: StateMachine,
        headers: Headers,
        store: Store,
        alarms: AlarmCalls,
        defragment: Callable[[], Awaitable[None]],
        warnings: Callable[[], list[str]] = lambda: [],
    ) -> None:
        self._node = node
        self._writes = writes
        self._unary = unary
        self._state_machine = state_machine
        self._headers = headers
        self._store = store
        self._alarms = alarms
        self._defragment = defragment
        self._warnings = warnings
        self._snapshots = Snapshots(unary, headers, store, lambda: node.revision)
        self._recent_hashes: dict[int, rpc_pb2.HashKVResponse] = {}
        self._hashing = trio.Lock()
        """One hash at a time: each reads the whole store, and several would leave no threads for range
        reads."""

    def service(self) -> Service:
        return Service(
            rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"],
            {
                "Status": self.status,
                "Alarm": self.alarm,
                "Defragment": self.defragment,
                "Hash": self.hash,
                "HashKV": self.hash_kv,
                "MoveLeader": self.move_leader,
                "Snapshot": self._snapshots.snapshot,
                "Downgrade": self.downgrade,
            },
            raw={"Hash", "HashKV"},
        )

    async def status(self, request: rpc_pb2.StatusRequest, call: Call) -> rpc_pb2.StatusResponse:
        leader = self._node.soft_state.leader
        space = await trio.to_thread.run_sync(self._store.space)
        return rpc_pb2.StatusResponse(
            header=self._headers.header(self._node.revision),
            version=ETCD_VERSION,
            dbSize=space.size_bytes,
            dbSizeInUse=space.used_bytes,
            dbSizeQuota=self._alarms.quota_bytes,
            leader=leader or 0,
            raftIndex=self._node.commit_index,
            raftTerm=self._node.term,
            raftAppliedIndex=self._node.tables.applied_index,
            isLearner=self._node.is_learner,
            errors=[
                *([] if leader else [errors.NO_LEADER.text]),
                *map(_as_text, self._alarms.raised()),
                *self._warnings(),
            ],
        )

    async def alarm(self, request: rpc_pb2.AlarmRequest, call: Call) -> rpc_pb2.AlarmResponse:
        if request.action != rpc_pb2.AlarmRequest.GET and not call.is_root:
            raise errors.PERMISSION_DENIED_ERROR.not_done()
        alarms = await self._alarms.answer(request, call)
        return rpc_pb2.AlarmResponse(header=self._headers.header(self._node.revision), alarms=alarms)

    async def defragment(self, request: rpc_pb2.DefragmentRequest, call: Call) -> rpc_pb2.DefragmentResponse:
        """Return unused disk space to the file system. The node reuses free pages anyway, so this only helps
        if something else needs the space."""
        await self._defragment()
        return rpc_pb2.DefragmentResponse()

    async def hash(self, request: bytes, call: Call) -> bytes:
        return await self._compute_hash(
            Read(lambda reader, _: self._state_machine.hash(reader).SerializeToString()), call
        )

    async def hash_kv(self, request: bytes, call: Call) -> bytes:
        parsed = parse(rpc_pb2.HashKVRequest, request)
        return await self._compute_hash(Read(lambda reader, _: self._hash_kv(reader, parsed)), call)

    def _hash_kv(self, reader: Reader, request: rpc_pb2.HashKVRequest) -> bytes:
        """As in etcd, a recent hash is still answered after its revision is compacted."""
        machine = self._state_machine
        known = self._recent_hashes.get(request.revision)
        if known is not None and request.revision <= machine.compacted_revision(reader):
            known.header.revision = machine.current_revision(reader)
            return known.SerializeToString()
        response = machine.hash_kv(reader, request)
        if response.hash_revision > 0:
            self._recent_hashes[response.hash_revision] = response
            if len(self._recent_hashes) > RECENT_HASHES:
                del self._recent_hashes[next(iter(self._recent_hashes))]
        return response.SerializeToString()

    async def _compute_hash(self, read: Read[bytes], call: Call) -> bytes:
        """Compute a hash of this node's own state, for comparison with other nodes, as in etcd."""
        read.linearizable, read.cost, read.needs_flush = False, Cost.SCAN, True
        read.internal = True  # a corrupt member must answer too, so that its hash can be compared
        read.min_applied_index = self._node.answered_index
        async with self._hashing:
            return await self._unary.read(read, call.deadline)

    async def downgrade(self, request: rpc_pb2.DowngradeRequest, call: Call) -> rpc_pb2.DowngradeResponse:
        raise refusal(request)

    async def move_leader(self, request: rpc_pb2.MoveLeaderRequest, call: Call) -> rpc_pb2.MoveLeaderResponse:
        if not self._node.is_leader:
            raise errors.NOT_LEADER.status()
        if request.targetID not in self._node.voters:
            raise errors.BAD_LEADER_TRANSFEREE.status()
        if request.targetID == self._node.soft_state.leader:
            return rpc_pb2.MoveLeaderResponse()
        health = self._node.health
        if request.targetID in health.conditions() and health.is_dispensable(request.targetID):
            raise errors.BAD_LEADER_TRANSFEREE.status()  # that member would transfer the leadership again
        with trio.move_on_at(self._writes.deadline(call.deadline)):
            while self._node.soft_state.leader != request.targetID:
                await self._node.attempt_transfer(request.targetID)
            return rpc_pb2.MoveLeaderResponse()
        raise errors.TIMEOUT.status()


def _as_text(alarm: rpc_pb2.AlarmMember) -> str:
    """Format an alarm exactly as etcd does, including the trailing space. A cluster-wide alarm has no member
    id."""
    member = f"memberID:{alarm.memberID} " if alarm.memberID else ""
    return f"{member}alarm:{rpc_pb2.AlarmType.Name(alarm.alarm)} "
