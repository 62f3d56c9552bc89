"""A signed-in user's streams to the nodes. They share the proxy's connections, and open on first use.

An idle user thus costs no connection, no ping and no timer, and nothing wakes when the leader table changes.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

import trio
from google.protobuf.descriptor import MethodDescriptor

from clientctl.connection.link import SESSION_STREAM
from proxyd.cluster.dial import Channel
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import MOVED, NodeLink, end_if_refused, redial_pause_s
from proxyd.cluster.permanent_errors import Refused
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.frontend.limits import WRITE_LIMITS
from raftd.shared.limits import SMALL_REPLIES
from raftd.shared.session.pipeline import Pipeline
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
    def connected(self) -> bool:
        link = self._shared.get(self.address)
        return link is not None and link.connected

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
            raise Status(*MOVED)
        return link

    async def drive(self, pipeline: Pipeline, is_wanted: Callable[[], bool]) -> None:
        """Drive a pipeline on a new session stream, until it ends or the table makes `is_wanted` false."""
        with suppress(Status, OSError), self._table.as_long_as(is_wanted):
            async with self.stream(SESSION_STREAM, metadata={SMALL_REPLIES: "true"}) as stream:
                end_if_refused(pipeline, (await pipeline.drive(stream)).error, self._refused)

    async def run(self) -> None:
        """Send reads until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._pipeline.run)
                while True:
                    await self._pipeline.wait_for_work()
                    await self._carry_reads()
                    self.give_up_reads()
                    await trio.lowlevel.checkpoint()
        finally:
            self._pipeline.end_all(*errors.TIMEOUT)  # or the node would look overloaded forever

    async def _carry_reads(self) -> None:
        """Return when the stream ends or the node falls silent."""
        was_silent = self._table.is_silent(self.address)
        await self.drive(self._pipeline, lambda: self._table.is_silent(self.address) == was_silent)


class UserLeaderLink:
    """Sends one user's commands to the leader, like `LeaderLink`."""

    def __init__(self, table: LeaderTable, links: Mapping[str, UserLink]) -> None:
        self.pipeline = Pipeline(WRITE_LIMITS)
        self._table = table
        self._links = links

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.pipeline.run)
            while True:
                await self.pipeline.wait_for_work()
                await self._try_leader()

    async def _try_leader(self) -> None:
        table, leader = self._table, self._table.leader
        link = self._links.get(table.leader_address() or "")
        if link is not None:
            # While there is no leader, stay with the old one: it alone may know a command's outcome.
            await link.drive(self.pipeline, lambda: table.leader in (None, leader))
        with table.as_long_as(lambda: table.leader == leader):
            await trio.sleep(redial_pause_s())


def _never_dial(address: str) -> AbstractAsyncContextManager[Channel]:
    raise AssertionError(f"a user has no connection of their own to {address}")
