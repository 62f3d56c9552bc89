"""The leader table as a server sees it, pushed to every proxy and client that watches.

A change is sent as soon as the server knows it. Between changes a heartbeat shows that the server is alive,
and how far the log is applied.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable

import trio

from raftd.shared import limits
from raftd.shared.pb import table_pb2
from raftd.shared.pb.table_pb2 import CountersReply, CountersRequest, TableUpdate, WatchTableRequest
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Service


class TableFrontend(ABC):
    """Handlers of raftd.table.LeaderTable. `counters` returns the counters of this process by name."""

    def __init__(self, counters: Callable[[], dict[str, int]]) -> None:
        self._counters = counters

    def service(self) -> Service:
        descriptor = table_pb2.DESCRIPTOR.services_by_name["LeaderTable"]
        return Service(descriptor, {"Watch": self.watch, "Counters": self.counters})

    async def watch(self, request: WatchTableRequest, call: Call) -> None:
        """A slow watcher gets fewer updates, each the newest: it is made when there is room to send it."""
        members_sent: object = None
        while True:
            # Before the sending, which may wait: a change meanwhile must not be missed.
            members, changed = self._members(), self._next_change()
            await call.send(self._view(with_members=members is not members_sent))
            members_sent = members
            with trio.move_on_after(limits.TABLE_HEARTBEAT_S):
                await changed.wait()

    async def counters(self, request: CountersRequest, call: Call) -> CountersReply:
        return CountersReply(counters=self._counters())

    # What a node and a proxy do in their own ways.

    @abstractmethod
    def _view(self, *, with_members: bool) -> TableUpdate:
        """Return the table as it is now."""

    @abstractmethod
    def _members(self) -> object:
        """Return the same object until the members change."""

    @abstractmethod
    def _next_change(self) -> trio.Event:
        """Return the event that is set when there is news that watchers need at once."""
