"""Forwards the Cluster, Maintenance, Auth, Lock and Election services. The proxy only chooses the node.

A method that is not listed here goes to the leader without retries, which is safe for any change.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from google.protobuf.descriptor import MethodDescriptor

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import HasLinks
from proxyd.routing.failover import pause
from proxyd.routing.unary_calls import Nodes
from raftd.serving.frontend.parsing import parse
from raftd.serving.token_format import CALLER_METADATA
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2, election_pb2, lock_pb2, rpc_pb2
from raftd.shared.pb.election_pb2 import CampaignRequest, LeaderRequest, LeaderResponse
from raftd.shared.transport.call import Call
from raftd.shared.transport.stream import StreamEnded

_Forward = Callable[[MethodDescriptor, Any, Call], Awaitable[bytes | None]]
_WAITING: Final = {"Lock", "Campaign"}
"""The methods whose calls may wait indefinitely, for their turn at a lock or in an election."""
_SERVICES: Final = (
    rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"],
    rpc_pb2.DESCRIPTOR.services_by_name["Cluster"],
    lock_pb2.DESCRIPTOR.services_by_name["Lock"],
    election_pb2.DESCRIPTOR.services_by_name["Election"],
    auth_pb2.DESCRIPTOR.services_by_name["Auth"],
)


class Forwarded:
    """Handlers of the services. `warnings` returns problems of this proxy, for `Status`."""

    def __init__(
        self,
        table: LeaderTable,
        endpoints: HasLinks,
        nodes: Nodes,
        warnings: Callable[[], list[str]],
    ) -> None:
        self._table = table
        self._endpoints = endpoints
        self._nodes = nodes
        self._warnings = warnings

    def services(self) -> list[Service]:
        return [
            Service(
                service,
                {method.name: partial(self._route(method), method) for method in service.methods},
                raw=[method.name for method in service.methods if not method.server_streaming],
                waiting=_WAITING.intersection(service.methods_by_name),
            )
            for service in _SERVICES
        ]

    def _route(self, method: MethodDescriptor) -> _Forward:
        """Return the function that forwards a method. No two services have methods of the same name."""
        match method.name:
            case "AuthStatus" | "UserGet" | "UserList" | "RoleGet" | "RoleList":
                return self._nodes.ask_any
            case "Alarm" | "Hash" | "HashKV" | "Defragment" | "Downgrade":
                return self._nodes.ask_leader
            case "Unlock" | "Proclaim" | "Leader" | "Resign":
                return partial(self._nodes.call_leader, again=True)
            case "Lock" | "Campaign":
                return self._lock_or_campaign
            case "Authenticate":
                return self._authenticate
            case "Status":
                return self._status
            case "MemberList":
                return self._member_list
            case "Snapshot":
                return self._snapshot
            case "Observe":
                return self._observe
            case _:
                return partial(self._nodes.call_leader, again=False)

    async def _lock_or_campaign(self, method: MethodDescriptor, request: bytes, call: Call) -> bytes:
        """Forward a Lock or Campaign call. With a lease it can be retried, because its queue key is derived
        from the lease. Without one, the leader grants a lease that the proxy does not know."""
        if method.name == "Lock":
            lease = parse(lock_pb2.LockRequest, request).lease
        else:
            lease = parse(CampaignRequest, request).lease
        return await self._nodes.call_leader(method, request, call, again=lease != 0)

    async def _authenticate(self, method: MethodDescriptor, request: bytes, call: Call) -> bytes:
        return await self._nodes.ask_as(method, request, {CALLER_METADATA: call.peer}, call.deadline)

    async def _status(self, method: MethodDescriptor, request: bytes, call: Call) -> bytes:
        reply = await self._nodes.ask_leader(method, request, call)
        # Concatenated protobuf messages are merged, which appends repeated fields.
        return reply + rpc_pb2.StatusResponse(errors=self._warnings()).SerializeToString()

    async def _member_list(self, method: MethodDescriptor, request: bytes, call: Call) -> bytes:
        """Ask the leader, which has seen every acknowledged change, or else another node. If none is
        reachable, answer from the leader table, unless the request is linearizable."""
        table = self._table
        is_linearizable = parse(rpc_pb2.MemberListRequest, request).linearizable
        if self._nodes.links_to_leader():
            return await self._nodes.ask_leader(method, request, call)
        if self._endpoints.links or not table.members or is_linearizable:
            return await self._nodes.ask_any(method, request, call)
        header = rpc_pb2.ResponseHeader(
            cluster_id=table.cluster_id, raft_term=table.term, revision=table.revision
        )
        members = [
            rpc_pb2.Member(
                ID=member.id, name=member.name, peerURLs=member.peer_urls, clientURLs=member.client_urls
            )
            for member in table.members
        ]
        return rpc_pb2.MemberListResponse(header=header, members=members).SerializeToString()

    async def _snapshot(self, method: MethodDescriptor, request: rpc_pb2.SnapshotRequest, call: Call) -> None:
        """Relay a snapshot from a healthy node. If it breaks off, the client must retry."""
        async with self._nodes.stream_of_any(method, request, call) as stream:
            with suppress(StreamEnded):
                while True:
                    for part in await stream.receive_all():
                        await call.send(part)

    async def _observe(self, method: MethodDescriptor, request: LeaderRequest, call: Call) -> None:
        """Stream an election's leaders until the client disconnects. After a change of node, values already
        sent are skipped."""
        last_sent = (0, 0)  # the create revision and the mod revision
        while True:
            link = await self._nodes.leader_link(call)
            try:
                async with link.stream(method, request, metadata=self._nodes.on_behalf_of(call)) as stream:
                    while True:
                        responses: list[LeaderResponse] = await stream.receive_all()
                        for response in responses:
                            # A successor's key was created later, but may have an older mod revision.
                            position = response.kv.create_revision, response.kv.mod_revision
                            if position > last_sent:
                                last_sent = position
                                await call.send(response)
            except StreamEnded:
                pass  # the node has stopped; continue with the next
            except Status as status:
                if status.code != errors.UNAVAILABLE:
                    raise
            await pause(self._table)
