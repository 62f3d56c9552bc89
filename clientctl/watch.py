"""A watch as its reader sees it: an async iterator over events that goes on when a server is lost.

It keeps a bounded number of unread answers. `clientctl.connection.watch_stream` delivers them.
"""

import math
from collections import deque
from enum import Enum, auto
from types import TracebackType
from typing import Protocol, Self

import trio

from clientctl.config import WatchLimits
from clientctl.connection.watch_position import WatchPosition
from clientctl.errors import WaitTimeout
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchResponse


class Stage(Enum):
    """The stages in the life of a watch."""

    NEW = auto()
    # To be created on the present stream, or on the next one.
    WANTED = auto()
    CREATING = auto()
    LIVE = auto()
    # Cancelled at the server because its reader is slow. It is created again once the reader has caught up.
    RESTING = auto()
    OVER = auto()


class WatchStream(Protocol):
    """The functions of `WatchStreams` that a watch uses."""

    def add(self, watch: "Watch") -> None:
        """Create the watch at a server, and again whenever the stream is lost."""

    def resume(self, watch: "Watch") -> None:
        """Create the watch again, because its reader has caught up."""

    def drop(self, watch: "Watch") -> None:
        """Cancel the watch, because its reader has closed it."""

    def give_up(self, watch: "Watch") -> None:
        """End the watch, because no server has created it in time."""

    def ask_progress(self) -> None:
        """Ask the server for its revision. The request is not repeated if the stream is lost."""


class Watch:
    """Made by `Client.watch`. Iterate over it for events, or call `receive` for whole answers, from one task.

    `async with` waits until the server has begun the watch, and ends it when left. Without `async with`, the
    first step of the iteration begins the watch, and `close` or the end of the client ends it.

    Reading raises `Compacted`, `WatchCanceled` or `NotDone`, after all events that came before.
    """

    def __init__(
        self, stream: WatchStream, request: WatchCreateRequest, limits: WatchLimits, timeout: float = math.inf
    ) -> None:
        self._timeout = timeout
        self._created_by = math.inf
        # The id on the present stream. Each creation has a new one.
        self.id = 0
        self.stage = Stage.NEW
        self.position = WatchPosition(request)
        # The count of cancellations by the server since the last event.
        self.cancellations = 0
        # The revision at which a server first began the watch; 0 before.
        self.created_revision = 0
        self._stream = stream
        self._limits = limits
        self._responses: deque[WatchResponse] = deque()
        self._waiting_events = 0
        self._waiting_bytes = 0
        self._events: deque[Event] = deque()
        self._error: Exception | None = None
        self._arrival = trio.Event()

    async def __aenter__(self) -> Self:
        self._begin()
        try:
            while not self.created_revision and self._error is None:
                await self._wait()
        except BaseException:
            self.close()
            raise
        if self._error is not None and not self.created_revision:
            raise self._error
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._events:
            self._events.extend((await self.receive()).events)
        return self._events.popleft()

    async def receive(self, *, timeout: float | None = None) -> WatchResponse:
        """Return the next answer. It has the events of one or more whole revisions. An answer without events
        means that there were none up to the revision in its header.

        Raises `WaitTimeout` if none comes within `timeout` seconds; the watch stays open.
        """
        self._begin()
        await trio.lowlevel.checkpoint()
        deadline = math.inf if timeout is None else trio.current_time() + timeout
        while not self._responses:
            if self.stage is Stage.RESTING:
                self._stream.resume(self)
            if self._error is not None:
                raise self._error
            if trio.current_time() >= deadline:
                raise WaitTimeout.of("an event", timeout)
            await self._wait(deadline)
        return self._next()

    async def receive_all(self, *, timeout: float | None = None) -> list[WatchResponse]:
        """Return the next answer, as `receive`, and all others that have arrived."""
        responses = [await self.receive(timeout=timeout)]
        while self._responses:
            responses.append(self._next())
        return responses

    def request_progress(self) -> None:
        """Ask for the server's revision. `receive` will return it as an answer without events.

        All watches of the client get that answer. It does not come if the connection is lost before.
        """
        self._begin()
        self._stream.ask_progress()

    def close(self) -> None:
        """End the watch, and drop unread events."""
        if self.stage is not Stage.OVER:
            self._stream.drop(self)
        self._responses.clear()
        self._events.clear()
        self.end(trio.ClosedResourceError())

    # For `WatchStreams`

    def take(self, response: WatchResponse) -> bool:
        """Take an answer from the server. False if there are now more unread events than the limits allow."""
        news = self.position.take(response)
        if news is not None:
            self.cancellations = 0
            self._responses.append(news)
            self._waiting_events += len(news.events)
            self._waiting_bytes += news.ByteSize()
            self._arrival.set()
        limits = self._limits
        # An answer without events counts as one event, because a reader may ask for progress and never read.
        waiting = max(self._waiting_events, len(self._responses))
        return waiting <= limits.waiting_events_max and self._waiting_bytes <= limits.waiting_bytes_max

    def created(self, revision: int) -> None:
        """Note that a server has begun the watch while at `revision`."""
        self.position.created(revision)
        self.stage = Stage.LIVE
        self.created_revision = self.created_revision or max(revision, 1)
        self._arrival.set()

    def end(self, error: Exception) -> None:
        """End the watch. The reader gets `error` after the unread events."""
        self.stage = Stage.OVER
        self._error = self._error or error
        self._arrival.set()

    def _next(self) -> WatchResponse:
        response = self._responses.popleft()
        self._waiting_events -= len(response.events)
        self._waiting_bytes -= response.ByteSize()
        return response

    def _begin(self) -> None:
        if self.stage is Stage.NEW:
            self._created_by = trio.current_time() + self._timeout
            self._stream.add(self)

    async def _wait(self, deadline: float = math.inf) -> None:
        with trio.CancelScope(
            deadline=deadline if self.created_revision else min(deadline, self._created_by)
        ):
            await self._arrival.wait()
        self._arrival = trio.Event()
        if not self.created_revision and self._error is None and trio.current_time() >= self._created_by:
            self._stream.give_up(self)
