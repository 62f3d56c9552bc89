"""etcd's Cluster service: lists the members, and sends membership changes to the leader."""

from collections.abc import Sequence
from typing import Final

import trio

from raftd import config
from raftd.duties.member_changes import MemberChanges
from raftd.node.membership import Membership
from raftd.node.node import Node
from raftd.node.read import Read, read_nothing, run_read
from raftd.peers.links import PeerLinks
from raftd.services.response_header import Headers
from raftd.services.writes import Writes
from raftd.serving.events import any_of
from raftd.serving.transport.service import Service
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import peer_pb2, rpc_pb2
from raftd.shared.tasks.clock import current_time
from raftd.shared.tls.options import is_secure
from raftd.shared.transport.call import Call
from raftd.store import ClusterIdentity, Member, MemberRole
from raftd.store.files.environment import LOG
from raftd.store.meta.membership import decode_membership

JOIN_REPLY_S: Final = 0.5
"""`admit` gives up this long before its deadline, so that its error still reaches the joining node."""
AGE_MAX_MS: Final = 1 << 62
"""A declaration's age is capped at this, so that it fits its protobuf field."""

_Change = peer_pb2.MemberChange


class Cluster:
    def __init__(
        self,
        node: Node,
        membership: Membership,
        links: PeerLinks,
        changes: MemberChanges,
        writes: Writes,
        headers: Headers,
    ) -> None:
        self._node = node
        self._membership = membership
        self._links = links
        self._changes = changes
        self._writes = writes
        self._headers = headers
        self._removals: set[trio.Event] = set()
        """For each `MemberRemove` call in flight, the event that is set at its end."""

    def service(self) -> Service:
        return Service(
            rpc_pb2.DESCRIPTOR.services_by_name["Cluster"],
            {
                "MemberList": self.member_list,
                "MemberAdd": self.member_add,
                "MemberRemove": self.member_remove,
                "MemberUpdate": self.member_update,
                "MemberPromote": self.member_promote,
            },
        )

    async def member_list(self, request: rpc_pb2.MemberListRequest, call: Call) -> rpc_pb2.MemberListResponse:
        """List the members known to this node. With `linearizable`, catch up with the cluster first, which
        needs a quorum."""
        if request.linearizable:
            deadline = self._writes.deadline(call.deadline)
            barrier = Read(read_nothing, internal=True, deadline=deadline)
            await run_read(self._node.read, barrier)
        declaration = _declaration_of(self._membership.cluster) if request.with_declaration else None
        header = self._headers.header()
        return rpc_pb2.MemberListResponse(header=header, members=self._members(), declaration=declaration)

    async def member_add(self, request: rpc_pb2.MemberAddRequest, call: Call) -> rpc_pb2.MemberAddResponse:
        """Add a member. Unless it is added as a learner, it is promoted automatically once it has joined and
        caught up."""
        change = _Change(
            action=_Change.ADD,
            peer_urls=request.peerURLs,
            is_learner=request.isLearner,
            name=request.name,
            generation=request.generation,
        )
        member_id = await self._change_and_wait(change, call)
        members = self._members()
        member = next((member for member in members if member_id == member.ID), None)
        return rpc_pb2.MemberAddResponse(header=self._headers.header(), member=member, members=members)

    async def member_remove(
        self, request: rpc_pb2.MemberRemoveRequest, call: Call
    ) -> rpc_pb2.MemberRemoveResponse:
        change = _Change(action=_Change.REMOVE, id=request.ID, generation=request.generation)
        self._removals.add(ended := trio.Event())
        try:
            await self._change_and_wait(change, call)
        finally:
            self._removals.remove(ended)
            ended.set()
        # A node learns of its own removal from its peers' refusals, not from the log.
        members = [member for member in self._members() if member.ID != request.ID]
        return rpc_pb2.MemberRemoveResponse(header=self._headers.header(), members=members)

    async def wait_for_removals(self) -> None:
        """Wait until the `MemberRemove` calls that are in flight now have ended."""
        for ended in list(self._removals):
            await ended.wait()

    async def member_update(
        self, request: rpc_pb2.MemberUpdateRequest, call: Call
    ) -> rpc_pb2.MemberUpdateResponse:
        """Change a member's peer URLs, or record a declaration."""
        if request.HasField("declaration"):
            return await self._declare(request.declaration, call)
        if not request.peerURLs:
            raise errors.MEMBER_BAD_URLS.not_done()
        _check_same_transport(self._membership.cluster, request)
        await self._change_and_wait(
            _Change(action=_Change.UPDATE, id=request.ID, peer_urls=request.peerURLs), call
        )
        return rpc_pb2.MemberUpdateResponse(header=self._headers.header(), members=self._members())

    async def _declare(self, given: rpc_pb2.MemberDeclaration, call: Call) -> rpc_pb2.MemberUpdateResponse:
        change = _Change(
            action=_Change.DECLARE, declared=given.members, generation=given.generation, age_ms=given.age_ms
        )
        reply = await self.change_at_leader(change, self._writes.deadline(call.deadline))
        cluster = decode_membership(reply.members, LOG, reply.members_index)
        return rpc_pb2.MemberUpdateResponse(
            header=self._headers.header(),
            members=map(_to_proto, cluster.members),
            declaration=_declaration_of(cluster),
        )

    async def member_promote(
        self, request: rpc_pb2.MemberPromoteRequest, call: Call
    ) -> rpc_pb2.MemberPromoteResponse:
        await self._change_and_wait(
            _Change(action=_Change.PROMOTE, id=request.ID, generation=request.generation), call
        )
        return rpc_pb2.MemberPromoteResponse(header=self._headers.header(), members=self._members())

    async def _change_and_wait(self, change: peer_pb2.MemberChange, call: Call) -> int:
        """Make a change, and wait until this node has applied it. Return the id of the affected member.
        Raises Status."""
        reply = await self.change_at_leader(change, self._writes.deadline(call.deadline))
        with trio.move_on_at(self._writes.deadline(call.deadline)):
            # The reply lists this node's members, so wait for the change, unless this node has been removed.
            while (
                self._membership.changed_at.entry < reply.members_index
                and not self._links.is_removed.is_set()
            ):
                await any_of(self._membership.changed, self._links.is_removed)
            return reply.id
        raise errors.TIMEOUT.unknown()

    async def change_at_leader(
        self, change: peer_pb2.MemberChange, deadline: float
    ) -> peer_pb2.MemberChangeReply:
        """Make a change through the current leader. Raises Status."""
        # The leader orders declarations by their age, so the age must include the time spent on retries.
        began_at = current_time() - change.age_ms / 1000
        while current_time() < deadline:
            change.age_ms = min(int((current_time() - began_at) * 1000), AGE_MAX_MS)
            leader = self._node.soft_state.leader
            if self._node.is_leader:
                reply = await self._changes.execute(change, deadline)
            elif leader is not None:
                remaining_s = deadline - current_time() - limits.DEADLINE_MARGIN_S
                change.remaining_ms = max(1, int(remaining_s * 1000))
                reply = await self._forward(leader, change, deadline)
            else:
                reply = _TRY_AGAIN
            if not reply.not_leader:
                return reply
            with trio.move_on_after(config.READ_RETRY_S):
                await self._node.soft_state_changed.wait()
        raise errors.TIMEOUT.not_done()

    async def admit(self, change: peer_pb2.MemberChange, deadline: float) -> peer_pb2.MemberChangeReply:
        """Make the change that a node without data asks for. Raises Status, with advice for the operator if
        there is no leader."""
        try:
            return await self.change_at_leader(change, deadline - JOIN_REPLY_S)
        except Status as failed:
            if self._node.soft_state.leader is not None or not errors.TIMEOUT.matches(failed):
                raise
        name = self._membership.name_of(self._node.node_id)
        text = (
            f"member {name} has the cluster's data, but no quorum: start the members that are down. If a "
            'majority has lost its data, run `clientctl doctor`, and see "no quorum" in the runbook'
        )
        raise Status(errors.FAILED_PRECONDITION, text, Outcome.NOT_DONE)

    async def change_if_leader(
        self, change: peer_pb2.MemberChange, deadline: float
    ) -> peer_pb2.MemberChangeReply:
        """Make a change that another member has forwarded, if this node is the leader. Raises Status."""
        return await self._changes.execute(change, deadline)

    async def _forward(
        self, leader: int, change: peer_pb2.MemberChange, deadline: float
    ) -> peer_pb2.MemberChangeReply:
        try:
            return await self._links.change_members(leader, change, deadline)
        except Status as failed:
            # Changing the leader's URLs closes the connection to it, which may lose the reply. An update is
            # safe to retry.
            may_retry = failed.known_outcome == Outcome.NOT_DONE or change.action == _Change.UPDATE
            if may_retry and failed.code == errors.UNAVAILABLE:
                return _TRY_AGAIN
            if change.action == _Change.REMOVE and change.id == self._node.node_id:
                # Peers disconnect from a removed member, which loses the reply.
                with trio.move_on_at(deadline):
                    await self._links.is_removed.wait()
                    return peer_pb2.MemberChangeReply(id=change.id, leader=leader)
            raise

    def _members(self) -> Sequence[rpc_pb2.Member]:
        return [_to_proto(member) for member in self._membership.members]


_TRY_AGAIN = peer_pb2.MemberChangeReply(not_leader=True)
"""Stands for any attempt that can safely be repeated at the next leader."""


def _check_same_transport(cluster: ClusterIdentity, update: rpc_pb2.MemberUpdateRequest) -> None:
    """Refuse to switch a single member between TLS and plaintext, because a node uses one transport for all
    its peers."""
    others = {
        is_secure(url) for member in cluster.members if member.id != update.ID for url in member.peer_urls
    }
    if others and cluster.member(update.ID) and others.isdisjoint(map(is_secure, update.peerURLs)):
        text = (
            "raftd: members with and without TLS cannot reach each other; instead of updating them one by "
            "one, stop all members, change the peer URLs in their settings, and start them again"
        )
        raise Status(errors.INVALID_ARGUMENT, text, Outcome.NOT_DONE)


def _declaration_of(cluster: ClusterIdentity) -> rpc_pb2.MemberDeclaration:
    if (declaration := cluster.declaration) is None:
        return rpc_pb2.MemberDeclaration()
    return rpc_pb2.MemberDeclaration(generation=declaration.generation, members=dict(declaration.members))


def _to_proto(member: Member) -> rpc_pb2.Member:
    return rpc_pb2.Member(
        ID=member.id,
        name=member.name,
        peerURLs=member.peer_urls,
        clientURLs=member.client_urls,
        isLearner=member.role is not MemberRole.VOTER,
    )
