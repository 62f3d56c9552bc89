"""etcd's Lock and Election services: calls are passed to the leader, and to the next one when it changes.

A call that names its lease stands in the queue under a key made of that lease, so it can be repeated and
finds its place. For a call without a lease the leader has made one that nobody here knows; then the client is
told when the connection is lost.
"""

from typing import Any, Final

from proxyd.routing.unary_calls import Nodes
from raftd.shared import election_pb2, errors, lock_pb2
from raftd.shared.election_pb2 import CampaignRequest, LeaderRequest, LeaderResponse
from raftd.shared.errors import Status
from raftd.shared.front.parsing import parse
from raftd.shared.lock_pb2 import LockRequest
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Handler, Service
from raftd.shared.transport.stream import StreamEnded

_LOCK: Final = lock_pb2.DESCRIPTOR.services_by_name["Lock"]
_ELECTION: Final = election_pb2.DESCRIPTOR.services_by_name["Election"]
_OBSERVE: Final = _ELECTION.methods_by_name["Observe"]
_UNARY: Final = {
    _LOCK: ("Lock", "Unlock"),
    _ELECTION: ("Campaign", "Proclaim", "Leader", "Resign"),
}
_NAMES_LEASE: Final[dict[str, Any]] = {"Lock": LockRequest, "Campaign": CampaignRequest}


class Locks:
    """Handlers of v3lockpb.Lock and v3electionpb.Election."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes

    def services(self) -> list[Service]:
        services = []
        for service, names in _UNARY.items():
            handlers = {name: self._carry(service.methods_by_name[name]) for name in names}
            if service is _ELECTION:
                handlers["Observe"] = self.observe
            services.append(Service(service, handlers, raw=names))
        return services

    def _carry(self, method: Any) -> Handler:
        async def carry(request: bytes, call: Call) -> bytes:
            again = method.name not in _NAMES_LEASE or parse(_NAMES_LEASE[method.name], request).lease != 0
            return await self._nodes.call_leader(method, request, call, again=again)

        return carry

    async def observe(self, request: LeaderRequest, call: Call) -> None:
        """Send the leaders of an election until the client leaves. A value that it was shown is not repeated
        by the next node."""
        shown_revision = 0
        while True:
            link = await self._nodes.leader_link(call)
            try:
                async with link.stream(_OBSERVE, request, metadata=self._nodes.on_behalf_of(call)) as stream:
                    while True:
                        responses: list[LeaderResponse] = await stream.receive_all()
                        for response in responses:
                            if response.kv.mod_revision > shown_revision:
                                shown_revision = response.kv.mod_revision
                                await call.send(response)
            except StreamEnded:
                pass  # the node has left; the next one goes on
            except Status as status:
                if status.code != errors.UNAVAILABLE:
                    raise
            await self._nodes.wait_change()
