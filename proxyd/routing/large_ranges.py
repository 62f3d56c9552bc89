"""Fetches the ranges that a node has found too slow or too large for its event loop, each by a separate call.

On the shared session stream a node must answer in time, a large reply would delay the others, and each hop
would copy it several times. Here the reply passes through in the chunks in which it arrives. Followers are
preferred, as for all reads.

An unlimited range costs two to three times as much as a get.
"""

import math
from functools import partial
from typing import Final

from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import HasLinks
from proxyd.cluster.node_selection import NodeSelector
from proxyd.cluster.node_view import NodeView
from proxyd.routing.connection_state import ConnectionState
from proxyd.routing.deadlines import waiting_deadline
from proxyd.routing.failover import with_failover
from proxyd.routing.read_counters import ReadCounters
from raftd.serving.token_format import CALLER_METADATA
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.http2.chunks import Serialized, beginning
from raftd.shared.metadata import MIN_REVISION
from raftd.shared.pb import rpc_pb2

_KV: Final = rpc_pb2.DESCRIPTOR.services_by_name["KV"]
_RANGE, _TXN = _KV.methods_by_name["Range"], _KV.methods_by_name["Txn"]


class LargeRanges:
    """Fetches one user's large ranges. This class needs no memory limit of its own. Unsent replies are
    limited by `raftd.serving.admission.unsent`, and each node builds only one large reply at a time."""

    def __init__(self, table: LeaderTable, endpoints: HasLinks, counters: ReadCounters) -> None:
        self._table = table
        self._endpoints = endpoints
        self._counters = counters
        self._selector = NodeSelector(table, endpoints.links)

    async def fetch(
        self,
        request: bytes,
        connection: ConnectionState,
        txn: bool,
        serializable: bool,
        caller_deadline: float = math.inf,
    ) -> Serialized:
        """Return the reply to a RangeRequest or, with `txn`, a TxnRequest. Raises Status.

        Once a node has started, only the caller's deadline limits the time.
        """
        deadline = waiting_deadline(self._table, caller_deadline)
        metadata = {CALLER_METADATA: str(connection.number)}
        if serializable:
            metadata[MIN_REVISION] = str(connection.revision)

        async def attempt(view: NodeView) -> Serialized:
            link = self._endpoints.links[view.address]
            try:
                reply: Serialized = await link.unary(
                    _TXN if txn else _RANGE, request, caller_deadline, metadata, as_chunks=True
                )
            except Status as status:
                self._counters.retried += status.code == errors.UNAVAILABLE
                raise
            if serializable:
                connection.node = view.member_id
            self._counters.on_answered(view.member_id, 1)
            connection.on_replies((beginning(reply),))
            return reply

        candidates = partial(self._selector.in_turn, connection.node if serializable else 0)
        return await with_failover(self._table, candidates, attempt, deadline)
