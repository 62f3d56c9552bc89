"""The reader's side of a watch: an async iterator over events that survives server failures."""

import math
from collections import deque
from types import TracebackType
from typing import Self

import trio

from clientctl.arguments.durations import Duration
from clientctl.config import WatchLimits
from clientctl.connection.subscription import WATCH_CLOSED, Stage, Subscription, WatchStream
from clientctl.connection.watch_position import WatchPosition
from clientctl.handles.blocks import OpenBlocks
from clientctl.handles.dropping import close_when_dropped
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchResponse

__all__ = ["Watch"]


class Watch:
    """Returned by `Client.watch`. Iterate over its events, or call `receive` for whole responses.

    `async with` waits until a server has created the watch, and cancels it on exit. Without `async with`, the
    watch runs until it is closed or garbage collected, or the client is closed.

    Reading raises `Compacted`, `WatchCanceled` or `NotDone` once all earlier events are delivered, and
    `trio.ClosedResourceError` once the watch is closed.
    """

    def __init__(
        self, stream: WatchStream, request: WatchCreateRequest, limits: WatchLimits, timeout: float = math.inf
    ) -> None:
        self.subscription = Subscription(stream, request, limits, timeout)
        self._events: deque[Event] = deque()
        self._filling = trio.Lock()
        self._blocks = OpenBlocks()
        self._is_closed = False
        self._finalizer = close_when_dropped(self, self.subscription.close)

    def __repr__(self) -> str:
        request = self.position.request
        keys = quoted(request.key) + (f" up to {quoted(request.range_end)}" if request.range_end else "")
        if self.stage is Stage.OVER or not self.created_revision:
            return f"<Watch {keys}, {'ended' if self.stage is Stage.OVER else 'starting'}>"
        return f"<Watch {keys}, next revision {self.position.next_revision}>"

    async def __aenter__(self) -> Self:
        if self._is_closed or isinstance(self.subscription.error, trio.ClosedResourceError):
            raise trio.ClosedResourceError(WATCH_CLOSED)
        self._blocks.begin()
        try:
            await self.subscription.until_created()
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._blocks.end():
            self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._events:
            async with self._filling:  # another task may get the response with this task's event
                if not self._events:
                    self._events.extend((await self.receive()).events)
        return self._events.popleft()

    async def receive(self, *, timeout: Duration | None = None) -> WatchResponse:
        """Return the next response, which holds the events of one or more complete revisions. An empty
        response is a progress notification: there were no events up to the revision in its header.

        Raises `WaitTimeout` if none arrives within `timeout` seconds; the watch stays open.
        """
        return await self.subscription.receive(timeout)

    async def receive_all(self, *, timeout: Duration | None = None) -> list[WatchResponse]:
        """Like `receive`, but also return all other buffered responses."""
        return [await self.subscription.receive(timeout), *self.subscription.receive_buffered()]

    def request_progress(self) -> None:
        """Request a progress notification: a response without events that carries the server's revision.

        `receive` returns it on every watch of this client. It never arrives if the connection is lost first.
        """
        self.subscription.request_progress()

    def close(self) -> None:
        """Cancel the watch and discard unread events."""
        self._is_closed = True
        self._events.clear()
        self.subscription.close()
        self._finalizer.detach()

    # The members of `Subscription` that programs may use.

    @property
    def stage(self) -> Stage:
        return self.subscription.stage

    @property
    def position(self) -> WatchPosition:
        return self.subscription.position

    @property
    def created_revision(self) -> int:
        return self.subscription.created_revision

    @property
    def creations(self) -> int:
        return self.subscription.creations

    def start(self) -> None:
        self.subscription.start()

    def take(self, response: WatchResponse) -> bool:
        return self.subscription.take(response)

    def created(self, revision: int) -> None:
        self.subscription.created(revision)

    def end(self, error: Exception) -> None:
        self.subscription.end(error)
