"""The state of one watch: its position, and a bounded number of unread responses.

`clientctl.connection.watch_stream` fills it, and `clientctl.watch.Watch` reads it. The stream does not refer
to the `Watch`, so a watch that its program has dropped is garbage collected, and then ends.
"""

import math
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol

import trio

from clientctl.arguments.durations import Duration, timeout_of
from clientctl.config import WatchLimits
from clientctl.connection.watch_position import WatchPosition
from clientctl.errors import WaitTimeout
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchResponse

WATCH_CLOSED: Final = "the watch is closed"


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

    def add(self, watch: Subscription) -> None:
        """Create the watch on a server, and recreate it whenever the stream is lost."""

    def resume(self, watch: Subscription) -> None:
        """Recreate the watch, because its reader has caught up."""

    def drop(self, watch: Subscription) -> None:
        """Cancel the watch, because its reader has closed it."""

    def give_up(self, watch: Subscription) -> None:
        """Fail the watch, because no server created it in time."""

    def ask_progress(self, *, for_all: bool = True) -> None:
        """Request a progress notification, for all watches or only for those that have asked for their own.
        The request is not retried if the stream is lost."""


class Subscription:
    """One watch on `stream`. It fails if no server has created it `timeout` seconds after its start."""

    def __init__(
        self, stream: WatchStream, request: WatchCreateRequest, limits: WatchLimits, timeout: float
    ) -> None:
        self._timeout = timeout
        self.keeps_waiting: Callable[[], bool] = lambda: False
        """Called if the timeout passes before a server has created the watch. True disables the timeout."""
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
        self.receives_private_progress = False
        """True if this watch also gets the progress notifications that were not requested for all watches."""
        self.error: Exception | None = None
        self._stream = stream
        self._limits = limits
        self._responses: deque[WatchResponse] = deque()
        self._waiting_events = 0
        self._waiting_bytes = 0
        self._readers = trio.lowlevel.ParkingLot()

    # Called by the reader

    def start(self) -> None:
        """Ask for the watch to be created, unless that has been done."""
        if self.stage is Stage.NEW:
            self._creation_deadline = trio.current_time() + self._timeout
            self._stream.add(self)

    async def until_created(self) -> None:
        """Wait until a server has created the watch. Raises the error that has prevented that."""
        self.start()
        while not self.created_revision:
            if self.error is not None:
                raise self.error
            await self._wait()

    async def receive(self, timeout: Duration | None) -> WatchResponse:
        """Return the next response. Raises `WaitTimeout`, or the error that has ended the watch."""
        self.start()
        await trio.lowlevel.checkpoint()
        deadline = trio.current_time() + timeout_of(timeout)
        while not self._responses:
            if self.stage is Stage.RESTING:
                self._stream.resume(self)
            if self.error is not None:
                raise self.error
            if trio.current_time() >= deadline:
                raise WaitTimeout.of("an event", timeout_of(timeout))
            await self._wait(deadline)
        return self._pop_response()

    def receive_buffered(self) -> list[WatchResponse]:
        """Return all unread responses, without waiting."""
        return [self._pop_response() for _ in range(len(self._responses))]

    def request_progress(self) -> None:
        self.start()
        self._stream.ask_progress()

    def request_own_progress(self) -> None:
        """Like `request_progress`, but the program's other watches do not see the notification."""
        self.receives_private_progress = True
        self._stream.ask_progress(for_all=False)

    def close(self) -> None:
        """Cancel the watch and discard unread responses."""
        if self.stage is not Stage.OVER:
            self._stream.drop(self)
        self._responses.clear()
        self.end(trio.ClosedResourceError(WATCH_CLOSED))

    # Called by `WatchStreams`

    def take(self, response: WatchResponse) -> bool:
        """Buffer a response from the server. Returns False if the buffer now exceeds its limits."""
        new_response = self.position.take(response)
        if new_response is not None:
            self.cancellations = 0
            self._responses.append(new_response)
            self._waiting_events += len(new_response.events)
            self._waiting_bytes += new_response.ByteSize()
            self._wake_readers()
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
        # At least 1, because 0 means that the watch has not been created.
        self.created_revision = self.created_revision or max(revision, 1)
        self._wake_readers()

    def end(self, error: Exception) -> None:
        """End the watch. The reader gets `error` after the unread events."""
        self.stage = Stage.OVER
        self.error = self.error or error
        self._wake_readers()

    def _pop_response(self) -> WatchResponse:
        response = self._responses.popleft()
        self._waiting_events -= len(response.events)
        self._waiting_bytes -= response.ByteSize()
        return response

    def _wake_readers(self) -> None:
        if self._readers:
            self._readers.unpark_all()

    async def _wait(self, deadline: float = math.inf) -> None:
        if not self.created_revision:
            deadline = min(deadline, self._creation_deadline)
        with trio.CancelScope(deadline=deadline):
            await self._readers.park()
        is_awaiting_creation = not self.created_revision and self.error is None
        if is_awaiting_creation and trio.current_time() >= self._creation_deadline:
            if self.keeps_waiting():
                self._creation_deadline = math.inf
            else:
                self._stream.give_up(self)
