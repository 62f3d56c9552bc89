"""etcd's Lease service. Grants and revocations go through the log; only the leader tracks expiry."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from raftd.shared import limits
from raftd.shared.frontend.backend import Backend
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Handler, Service, Start
from raftd.shared.transport.stream import StreamEnded


class Lease:
    """Handlers of etcdserverpb.Lease. `starts` are fast-path handlers that are tried first."""

    def __init__(self, backend: Backend, starts: Mapping[str, Start] | None = None) -> None:
        self._backend = backend
        self._starts = starts

    def service(self) -> Service:
        unary: dict[str, Handler] = {
            "LeaseGrant": partial(self._backend.write, Kind.LEASE_GRANT),
            "LeaseRevoke": partial(self._backend.write, Kind.LEASE_REVOKE),
            "LeaseTimeToLive": self._backend.time_to_live,
            "LeaseLeases": self._backend.leases,
        }
        handlers = {**unary, "LeaseKeepAlive": self.keep_alive}
        return Service(rpc_pb2.DESCRIPTOR.services_by_name["Lease"], handlers, raw=unary, starts=self._starts)

    async def keep_alive(self, call: Call) -> None:
        """Answer keepalives in order until the client half-closes. A lease that the caller may not renew ends
        the stream, after all earlier responses are sent."""
        with suppress(StreamEnded):
            while True:
                leases = [request.ID for request in await call.receive_all()]
                while leases:
                    replies = await self._backend.renew(leases[: limits.KEEP_ALIVE_BATCH_MAX], call)
                    await call.send_all(replies)
                    del leases[: len(replies)]
