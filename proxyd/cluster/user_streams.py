"""A logged-in user's streams to the nodes. They share the proxy's connections, and open on first use.

An idle user thus costs no connection, no ping and no timer, and nothing wakes when the leader table changes.
"""

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any

import trio
from google.protobuf.descriptor import MethodDescriptor

from proxyd.cluster.dial import Channel
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import MOVED, NodeLink, end_if_refused
from proxyd.cluster.permanent_errors import Refused
from raftd.shared import errors
from raftd.shared.metadata import SMALL_REPLIES
from raftd.shared.session.driver import SESSION_STREAM, Attempt, keep_driving
from raftd.shared.session.pipeline import DriveResult
from raftd.shared.transport.stream import MessageStream


class UserLink(NodeLink):
    """One user's reads and calls to the node at `address`. `shared` are the proxy's own links, and
    `credentials` is the metadata that identifies the user to nodes."""

    def __init__(
        self,
        address: str,
        table: LeaderTable,
        shared: Mapping[str, NodeLink],
        credentials: Mapping[str, str],
        refused: Refused,
    ) -> None:
        super().__init__(address, _never_dial)
        self._table = table
        self._shared = shared
        self._credentials = credentials
        self._refused = refused

    @property
    def is_connected(self) -> bool:
        link = self._shared.get(self.address)
        return link is not None and link.is_connected

    async def unary(
        self,
        method: MethodDescriptor,
        request: bytes,
        deadline: float,
        metadata: Mapping[str, str] | None,
        *,
        as_chunks: bool = False,
    ) -> Any:
        merged = {**(metadata or {}), **self._credentials}
        return await self._link().unary(method, request, deadline, merged, as_chunks=as_chunks)

    def stream(
        self, method: MethodDescriptor, request: Any = None, *, metadata: Mapping[str, str] | None = None
    ) -> AbstractAsyncContextManager[MessageStream]:
        return self._link().stream(method, request, metadata={**(metadata or {}), **self._credentials})

    def _link(self) -> NodeLink:
        link = self._shared.get(self.address)
        if link is None:
            raise MOVED.status()
        return link

    async def run(self) -> None:
        """Send reads until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._pipeline.run)
                await keep_driving(self._pipeline, self)
        finally:
            self._pipeline.end_all(*errors.TIMEOUT)  # otherwise the node would look overloaded forever

    async def next_attempt(self) -> Attempt:
        """Wait until there is work, and return a new stream to the node. The attempt ends when the proxy
        gives up its link to the node."""
        await self._pipeline.wait_for_work()
        link = self._link()
        stream = self.stream(SESSION_STREAM, metadata={SMALL_REPLIES: "true"})
        return Attempt(stream, self._table.as_long_as(lambda: self._shared.get(self.address) is link))

    async def on_attempt_ended(self, result: DriveResult) -> bool:
        end_if_refused(self._pipeline, result.error, self._refused)
        self.give_up_reads()
        await trio.lowlevel.checkpoint()
        return True


def _never_dial(address: str) -> AbstractAsyncContextManager[Channel]:
    raise AssertionError(f"a user has no dedicated connection to {address}")
