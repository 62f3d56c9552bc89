"""etcd's Election service: candidates form a queue of keys, and the first one is the leader."""

from raftd.services.locks.wait_queue import KeyQueues, QueueEntry
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd.lock_recipe import keys_of
from raftd.shared.pb import election_pb2, kv_pb2, rpc_pb2
from raftd.shared.transport.call import Call

NOT_LEADER_TEXT = "election: not leader"
EXPIRED_TEXT = "election: session is expired"
NO_LEADER_TEXT = "election: no leader"
MISSING_LEADER_TEXT = '"leader" field must be provided'


class Election:
    """Handlers of v3electionpb.Election."""

    def __init__(self, queues: KeyQueues) -> None:
        self._queues = queues

    def service(self) -> Service:
        return Service(
            election_pb2.DESCRIPTOR.services_by_name["Election"],
            {
                "Campaign": self.campaign,
                "Proclaim": self.proclaim,
                "Leader": self.leader,
                "Observe": self.observe,
                "Resign": self.resign,
            },
            waiting=["Campaign"],
        )

    async def campaign(
        self, request: election_pb2.CampaignRequest, call: Call
    ) -> election_pb2.CampaignResponse:
        queues = self._queues
        lease = await queues.lease(request.lease, call)
        entry = await queues.enter(request.name, lease, request.value, call)
        if entry.value != request.value:
            await self._proclaim(entry, request.value, call)
        if await queues.wait_for_turn(request.name, entry, call) is None:
            raise Status(errors.UNKNOWN, EXPIRED_TEXT)
        return election_pb2.CampaignResponse(
            header=entry.header,
            leader=election_pb2.LeaderKey(
                name=request.name, key=entry.key, rev=entry.revision, lease=entry.lease
            ),
        )

    async def _proclaim(self, entry: QueueEntry, value: bytes, call: Call) -> None:
        if not await self._queues.change(entry.key, entry.revision, entry.lease, value, call):
            raise Status(errors.UNKNOWN, NOT_LEADER_TEXT)

    async def proclaim(
        self, request: election_pb2.ProclaimRequest, call: Call
    ) -> election_pb2.ProclaimResponse:
        leader = _leader_of(request)
        entry = QueueEntry(leader.key, leader.rev, rpc_pb2.ResponseHeader(), b"", leader.lease)
        await self._proclaim(entry, request.value, call)
        header, _ = await self._queues.first(leader.name, call)
        return election_pb2.ProclaimResponse(header=header)

    async def leader(self, request: election_pb2.LeaderRequest, call: Call) -> election_pb2.LeaderResponse:
        header, found = await self._queues.first(request.name, call)
        if found is None:
            raise Status(errors.UNKNOWN, NO_LEADER_TEXT)
        return election_pb2.LeaderResponse(header=header, kv=found)

    async def resign(self, request: election_pb2.ResignRequest, call: Call) -> election_pb2.ResignResponse:
        leader = _leader_of(request)
        header = await self._queues.leave(leader.key, leader.rev, call)
        return election_pb2.ResignResponse(header=header)

    async def observe(self, request: election_pb2.LeaderRequest, call: Call) -> None:
        def end_if_forbidden() -> None:
            if not self._queues.unary.may_read(call.user, *keys_of(request.name)):
                call.fail(errors.PERMISSION_DENIED_ERROR.status())

        call.permissions_changed = end_if_forbidden
        while True:
            header, found = await self._queues.first(request.name, call)
            if found is None:
                await self._wait_for_candidate(request.name, header.revision + 1)
            else:
                await call.send(election_pb2.LeaderResponse(header=header, kv=found))
                await self._follow(found, header, call)

    async def _wait_for_candidate(self, name: bytes, start_revision: int) -> None:
        async with self._queues.watching([keys_of(name)], start_revision) as events:
            while True:
                reply = await events.receive()
                if reply.events or reply.canceled:
                    return

    async def _follow(self, leader: kv_pb2.KeyValue, header: rpc_pb2.ResponseHeader, call: Call) -> None:
        """Send each new value of this leader, until its key is deleted."""
        async with self._queues.watching([(leader.key, b"")], header.revision + 1) as events:
            while True:
                reply = await events.receive()
                for event in reply.events:
                    if event.type == event.DELETE:
                        return
                    header.revision = event.kv.mod_revision
                    await call.send(election_pb2.LeaderResponse(header=header, kv=event.kv))
                if reply.canceled:
                    return


def _leader_of(request: election_pb2.ProclaimRequest | election_pb2.ResignRequest) -> election_pb2.LeaderKey:
    if not request.HasField("leader"):
        raise Status(errors.UNKNOWN, MISSING_LEADER_TEXT)
    return request.leader
