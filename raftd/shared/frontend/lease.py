"""etcd's Lease service. Grants and revocations go through the log; only the leader tracks expiry."""

from contextlib import suppress
from functools import partial

from raftd.shared.frontend.backend import Backend
from raftd.shared.limits import COMMANDS_AT_ONCE
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call, Start
from raftd.shared.transport.service import Handler, Service
from raftd.shared.transport.stream import StreamEnded


class Lease:
    """The methods of etcdserverpb.Lease."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def service(self) -> Service:
        starts: dict[str, Start] = {
            "LeaseGrant": partial(self._backend.write, Kind.LEASE_GRANT),
            "LeaseRevoke": partial(self._backend.write, Kind.LEASE_REVOKE),
        }
        queries: dict[str, Handler] = {
            "LeaseTimeToLive": self._backend.time_to_live,
            "LeaseLeases": self._backend.leases,
        }
        handlers = {**queries, "LeaseKeepAlive": self.keep_alive}
        return Service(rpc_pb2.DESCRIPTOR.services_by_name["Lease"], handlers, [*starts, *queries], starts)

    async def keep_alive(self, call: Call) -> None:
        """Answer keepalives in order until the client half-closes. A lease that the caller may not renew ends
        the stream, after all earlier responses are sent."""
        with suppress(StreamEnded):
            while True:
                leases = [request.ID for request in await call.receive_all()]
                while leases:
                    replies = await self._backend.renew(leases[: COMMANDS_AT_ONCE // 4], call)
                    await call.send_all(replies)
                    del leases[: len(replies)]
