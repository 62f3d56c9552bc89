"""The LeaderTable service for proxyd's own clients, which follow the cluster through the proxy as they would
through a node.

A proxyd is not a node: its updates have `member_id` 0. It refuses to be watched by a proxyd, including
itself, because requests could then loop.
"""

from collections.abc import Callable

import trio

from proxyd import config
from proxyd.cluster.dial import PROXY_METADATA
from proxyd.cluster.leader_table import LeaderTable
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.frontend.leader_table import TableFrontend
from raftd.shared.pb.table_pb2 import TableUpdate, WatchTableRequest
from raftd.shared.transport.call import Call


class TableService(TableFrontend):
    def __init__(self, table: LeaderTable, proxy_id: str, counters: Callable[[], dict[str, int]]) -> None:
        super().__init__(counters)
        self._table = table
        self._proxy_id = proxy_id
        self._watchers = 0

    async def watch(self, request: WatchTableRequest, call: Call) -> None:
        if (watcher := call.metadata.get(PROXY_METADATA)) is not None:
            text = "a proxyd cannot be an endpoint of a proxyd"
            if watcher == self._proxy_id:
                text = "a proxyd cannot be its own endpoint"
            raise Status(errors.FAILED_PRECONDITION, text)
        if self._watchers >= config.MAX_TABLE_WATCHERS:
            raise Status(*errors.TOO_MANY_REQUESTS)
        self._watchers += 1
        try:
            await super().watch(request, call)
        finally:
            self._watchers -= 1

    def _members(self) -> object:
        return self._table.members

    def _next_change(self) -> trio.Event:
        return self._table.changed

    def _view(self, *, with_members: bool) -> TableUpdate:
        table = self._table
        return TableUpdate(
            cluster_id=table.cluster_id,
            term=table.term,
            leader=table.leader.member_id if table.leader else 0,
            commit_index=table.commit_index,
            applied_index=table.applied_index,
            revision=table.revision,
            election_timeout_ms=table.election_timeout_ms,
            compacted_revision=table.compacted_revision,
            members=table.members if with_members else None,
            alarms=table.alarms(trio.current_time()),
        )
