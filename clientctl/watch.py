"""The reader's side of a watch: an async iterator over events that survives server failures.

It buffers a bounded number of unread responses, which `clientctl.connection.watch_stream` delivers.
"""

import math
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from types import TracebackType
from typing import Protocol, Self

import trio

from clientctl.arguments.durations import Duration, timeout_of
from clientctl.config import WatchLimits
from clientctl.connection.watch_position import WatchPosition
from clientctl.errors import WaitTimeout
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchResponse

__all__ = ["Watch"]


class Stage(Enum):
    """The lifecycle states of a watch."""

    NEW = auto()
    # Waiting to be created on the current stream or the next one.
    WANTED = auto()
    CREATING = auto()
    LIVE = auto()
    # Cancelled on the server because its reader is slow. It is recreated once the reader has caught up.
    RESTING = auto()
    OVER = auto()


class WatchStream(Protocol):
    """The methods of `WatchStreams` that a watch calls."""

    def add(self, watch: "Watch") -> None:
        """Create the watch on a server, and recreate it whenever the stream is lost."""

    def resume(self, watch: "Watch") -> None:
        """Recreate the watch, because its reader has caught up."""

    def drop(self, watch: "Watch") -> None:
        """Cancel the watch, because its reader has closed it."""

    def give_up(self, watch: "Watch") -> None:
        """Fail the watch, because no server created it in time."""

    def ask_progress(self) -> None:
        """Request a progress notification. The request is not retried if the stream is lost."""


class Watch:
    """Returned by `Client.watch`. From a single task, iterate over its events or call `receive` for whole
    responses.

    `async with` waits until a server has created the watch, and cancels it on exit. Without `async with`, the
    watch runs until it or the client is closed.

    Reading raises `Compacted`, `WatchCanceled` or `NotDone` once all earlier events are delivered.
    """

    def __init__(
        self, stream: WatchStream, request: WatchCreateRequest, limits: WatchLimits, timeout: float = math.inf
    ) -> None:
        self._timeout = timeout
        self.keeps_waiting: Callable[[], bool] = lambda: False
        """Asked once the timeout has passed, if no server has created the watch."""
        self._creation_deadline = math.inf
        # The watch id on the current stream. It changes each time the watch is recreated.
        self.id = 0
        self.stage = Stage.NEW
        self.position = WatchPosition(request)
        # How many times the server has cancelled the watch since the last event.
        self.cancellations = 0
        # The revision at which a server first created the watch; 0 until then.
        self.created_revision = 0
        # How many times a server has created it.
        self.creations = 0
        self._stream = stream
        self._limits = limits
        self._responses: deque[WatchResponse] = deque()
        self._waiting_events = 0
        self._waiting_bytes = 0
        self._events: deque[Event] = deque()
        self._error: Exception | None = None
        self._arrival = trio.Event()

    def __repr__(self) -> str:
        request = self.position.request
        keys = quoted(request.key) + (f" up to {quoted(request.range_end)}" if request.range_end else "")
        if self.stage is Stage.OVER or not self.created_revision:
            return f"<Watch {keys}, {'ended' if self.stage is Stage.OVER else 'starting'}>"
        return f"<Watch {keys}, next revision {self.position.next_revision}>"

    async def __aenter__(self) -> Self:
        self.start()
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

    async def receive(self, *, timeout: Duration | None = None) -> WatchResponse:
        """Return the next response, which holds the events of one or more complete revisions. An empty
        response is a progress notification: there were no events up to the revision in its header.

        Raises `WaitTimeout` if none arrives within `timeout` seconds; the watch stays open.
        """
        self.start()
        await trio.lowlevel.checkpoint()
        deadline = trio.current_time() + timeout_of(timeout)
        while not self._responses:
            if self.stage is Stage.RESTING:
                self._stream.resume(self)
            if self._error is not None:
                raise self._error
            if trio.current_time() >= deadline:
                raise WaitTimeout.of("an event", timeout_of(timeout))
            await self._wait(deadline)
        return self._next()

    async def receive_all(self, *, timeout: Duration | None = None) -> list[WatchResponse]:
        """Like `receive`, but also return all other buffered responses."""
        responses = [await self.receive(timeout=timeout)]
        while self._responses:
            responses.append(self._next())
        return responses

    def request_progress(self) -> None:
        """Request a progress notification: a response without events that carries the server's revision.

        `receive` returns it on every watch of this client. It never arrives if the connection is lost first.
        """
        self.start()
        self._stream.ask_progress()

    def close(self) -> None:
        """Cancel the watch and discard unread events."""
        if self.stage is not Stage.OVER:
            self._stream.drop(self)
        self._responses.clear()
        self._events.clear()
        self.end(trio.ClosedResourceError())

    # Called by `WatchStreams`

    def start(self) -> None:
        """Ask for the watch to be created, unless that has been done."""
        if self.stage is Stage.NEW:
            self._creation_deadline = trio.current_time() + self._timeout
            self._stream.add(self)

    def take(self, response: WatchResponse) -> bool:
        """Buffer a response from the server. Returns False if the buffer now exceeds its limits."""
        fresh = self.position.take(response)
        if fresh is not None:
            self.cancellations = 0
            self._responses.append(fresh)
            self._waiting_events += len(fresh.events)
            self._waiting_bytes += fresh.ByteSize()
            self._arrival.set()
        limits = self._limits
        # An empty response counts as one event, because a reader may keep requesting progress without
        # reading.
        waiting = max(self._waiting_events, len(self._responses))
        return waiting <= limits.waiting_events_max and self._waiting_bytes <= limits.waiting_bytes_max

    def created(self, revision: int) -> None:
        """Record that a server created the watch at `revision`."""
        self.position.created(revision)
        self.stage = Stage.LIVE
        self.creations += 1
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

    async def _wait(self, deadline: float = math.inf) -> None:
        with trio.CancelScope(
            deadline=deadline if self.created_revision else min(deadline, self._creation_deadline)
        ):
            await self._arrival.wait()
        self._arrival = trio.Event()
        if (
            not self.created_revision
            and self._error is None
            and trio.current_time() >= self._creation_deadline
        ):
            if self.keeps_waiting():
                self._creation_deadline = math.inf
            else:
                self._stream.give_up(self)
