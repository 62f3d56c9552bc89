"""The services on a node's peer port: Raft's streams, forwarded commands, and the node's identity.

The port opens before the node knows its cluster, because bootstrapping needs it. Until then, only `Identify`
is served.
"""

from typing import NamedTuple

from raftd.duties.alarms import Alarms
from raftd.duties.corruption_check import CorruptionCheck
from raftd.duties.leases import Leases
from raftd.duties.space_reclamation import SpaceReclamation
from raftd.peers.bootstrap import BootstrapHandshake
from raftd.peers.links import PeerLinks, Plane
from raftd.services.admin.cluster import Cluster
from raftd.services.session_stream import SessionStreams
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import peer_pb2
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.call import Call
from raftd.snapshots.sender import CopySender

_NON_MEMBER_ACTIONS = (peer_pb2.MemberChange.JOIN, peer_pb2.MemberChange.REPLACE)


class MemberParts(NamedTuple):
    """The components of a member that serve its peers."""

    links: PeerLinks
    leases: Leases
    copies: CopySender
    cluster: Cluster
    alarms: Alarms
    comparison: CorruptionCheck
    sessions: SessionStreams
    reclamation: SpaceReclamation


class PeerService:
    """Handlers of raftd.peer.Peer. All but `Identify` are unavailable until `parts` is set."""

    def __init__(self, handshake: BootstrapHandshake) -> None:
        self._handshake = handshake
        self.parts: MemberParts | None = None

    def service(self) -> Service:
        return Service(
            peer_pb2.DESCRIPTOR.services_by_name["Peer"],
            {
                "Control": self.control,
                "Data": self.data,
                "Commands": self.commands,
                "Leases": self.leases,
                "Snapshot": self.snapshot,
                "ChangeMembers": self.change_members,
                "Alarm": self.alarm,
                "Hash": self.hash,
                "Reclaim": self.reclaim,
                "Echo": self.echo,
                "Identify": self._handshake.identify,
            },
            raw={"Control", "Data"},
        )

    async def control(self, call: Call) -> None:
        if self.parts is None:
            self._handshake.dialled_as(call.metadata.get("raftd-receiver", ""))
        await self._parts_or_raise().links.accept(Plane.CONTROL, call)

    async def data(self, call: Call) -> None:
        await self._parts_or_raise().links.accept(Plane.DATA, call)

    async def commands(self, call: Call) -> None:
        await self._for_member(call).sessions.member_stream(call)

    async def echo(self, request: peer_pb2.Padding, call: Call) -> peer_pb2.Padding:
        self._for_member(call)  # raises unless the caller is a member
        return request

    async def leases(self, request: peer_pb2.LeasesRequest, call: Call) -> peer_pb2.LeasesReply:
        """As the leader, renew leases or report their remaining TTL; otherwise reply `not_leader`. Raises
        Status."""
        parts = self._for_member(call)
        deadline = current_time() + request.remaining_ms / 1000
        ttls = await parts.leases.times(request.ids, renew=request.renew, deadline=deadline)
        return peer_pb2.LeasesReply(not_leader=ttls is None, ttls=ttls or ())

    async def snapshot(self, request: peer_pb2.SnapshotRequest, call: Call) -> None:
        """Send a copy of this node's tables. Raises Status."""
        await self._for_member(call).copies.send(request, call)

    async def alarm(self, request: peer_pb2.AlarmRequest, call: Call) -> peer_pb2.AlarmReply:
        """Receive a member's alarm report as the leader, or raise or clear this member's own alarm. Raises
        Status."""
        return await self._for_member(call).alarms.handle_request(request)

    async def hash(self, request: peer_pb2.HashRequest, call: Call) -> peer_pb2.HashReply:
        """Compute the hash of this member's data for the leader. Raises Status."""
        found = await self._for_member(call).comparison.hash(request.revision, call.deadline)
        return peer_pb2.HashReply(hash=found.hash, compacted_revision=found.compacted_revision)

    async def reclaim(self, request: peer_pb2.ReclaimRequest, call: Call) -> peer_pb2.ReclaimReply:
        """As the leader, compact the history for a member that lacks space, or permit the member to
        defragment. Raises Status."""
        return await self._for_member(call).reclamation.answer(request)

    async def change_members(self, request: peer_pb2.MemberChange, call: Call) -> peer_pb2.MemberChangeReply:
        """As the leader, change the membership; otherwise reply `not_leader`. A node that wants to join may
        call any member, which forwards the request. Raises Status."""
        parts = self._parts_or_raise()
        deadline = current_time() + request.remaining_ms / 1000
        # A cluster token marks a request that comes straight from a node that is not a member yet.
        if request.action in _NON_MEMBER_ACTIONS and request.cluster_token:
            if call.identity is not None and call.identity.name != request.name:
                text = f"the certificate belongs to {call.identity.name}, not to {request.name}"
                raise Status(errors.PERMISSION_DENIED, text)
            if request.cluster_token != self._handshake.token:
                request.replace_after_ms = 0  # a node of the same name from another cluster
            request.cluster_token = ""  # forward it as a member's request
            return await parts.cluster.admit(request, deadline)
        parts.links.check_member(call)
        return await parts.cluster.change_if_leader(request, deadline)

    def _for_member(self, call: Call) -> MemberParts:
        """Return `parts`. Raises Status unless the caller is a member."""
        parts = self._parts_or_raise()
        parts.links.check_member(call)
        return parts

    def _parts_or_raise(self) -> MemberParts:
        if self.parts is None:
            raise Status(errors.UNAVAILABLE, "this node has not formed its cluster yet", Outcome.NOT_DONE)
        return self.parts
