"""etcd's Lease service. Grants and revocations go through the log; only the leader tracks expiry."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from raftd.shared.frontend.backend import (
    Backend,
    Leadership,
    check_leader_wanted,
    fail_without_leader,
    wants_leader,
)
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call, Start
from raftd.shared.transport.service import Handler, Service
from raftd.shared.transport.stream import StreamEnded

KEEPALIVES_AT_ONCE: Final = 1024
"""How many of one stream's leases are renewed together."""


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
        handlers = {**queries, "LeaseKeepAlive": self.keep_alive}
        return Service(
            rpc_pb2.DESCRIPTOR.services_by_name["Lease"], handlers, starts=starts, raw=[*starts, *queries]
        )

    async def keep_alive(self, call: Call) -> None:
        """Answer keepalives in order until the client half-closes. A lease that the caller may not renew ends
        the stream, after all earlier responses are sent."""
        if not wants_leader(call.metadata):
            await self._renew_all(call)
            return
        check_leader_wanted(self._leadership, call.metadata)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_without_leader, self._leadership, self._election_timeout_s())
            await self._renew_all(call)
            nursery.cancel_scope.cancel()

    async def _renew_all(self, call: Call) -> None:
        with suppress(StreamEnded):
            while True:
                leases = [request.ID for request in await call.receive_all()]
                while leases:
                    replies = await self._backend.renew(leases[:KEEPALIVES_AT_ONCE], call)
                    await call.send_all(replies)
                    del leases[: len(replies)]
