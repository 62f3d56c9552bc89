"""etcd's Lease service. Grants and revocations go through the log; only the leader tracks expiry."""

from collections.abc import Callable
from functools import partial

from raftd.serving.frontend.backend import Backend, Leadership, wants_leader
from raftd.serving.frontend.keepalive_stream import KeepAliveStream
from raftd.serving.transport.service import Handler, Service
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call, Start


class Lease:
    """The methods of etcdserverpb.Lease."""

    def __init__(
        self, backend: Backend, leadership: Leadership, election_timeout_s: Callable[[], float]
    ) -> None:
        self._leadership = leadership
        self._election_timeout_s = election_timeout_s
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
        return Service(
            rpc_pb2.DESCRIPTOR.services_by_name["Lease"],
            queries,
            starts={**starts, "LeaseKeepAlive": self.keep_alive},
            raw=[*starts, *queries],
        )

    def keep_alive(self, _: None, call: Call) -> None:
        stream = KeepAliveStream(self._backend, call)
        if wants_leader(call.metadata):
            call.spawn(partial(stream.end_without_leader, self._leadership, self._election_timeout_s()))
        stream.advance()
