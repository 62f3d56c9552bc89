"""A call on an HTTP/2 connection, and its waits for a lane or for room for its reply."""

import math
import time
from typing import TYPE_CHECKING

from raftd.shared.admission.lanes import Lane, Waiter
from raftd.shared.admission.unsent import Deferred
from raftd.shared.http2.flow_control import Stream
from raftd.shared.limits import MIB
from raftd.shared.transport.call import Call, Metadata
from raftd.shared.usage import limits
from raftd.shared.usage.client import limit_reached
from raftd.shared.usage.operations import is_read
from raftd.shared.usage.registry import Clients

if TYPE_CHECKING:
    from raftd.shared.transport.server.connection import ServedConnection
    from raftd.shared.transport.server.grpc_server import Route


class ServedCall(Call):
    """A call with its route and its HTTP/2 stream. `request` is the single message of a client that does not
    stream."""

    request: bytes | None = None
    has_begun = False
    is_page = False
    """True if the request is not gRPC."""
    _lane: Lane | None = None
    """The lane that the call has entered or waits for."""
    _cost = 0
    _waiter: Waiter | None = None
    _deferred: Deferred | None = None

    def __init__(
        self,
        connection: "ServedConnection",
        route: "Route",
        stream: Stream,
        metadata: Metadata,
        remaining_s: float | None,
    ) -> None:
        super().__init__(route.method, metadata, remaining_s, connection.peer)
        self.certificate = connection.certificate
        self.connection = connection
        self.route = route
        self.stream = stream

    def _conclude(self) -> None:
        self.connection.conclude(self)

    def _start_task(self) -> None:
        self.connection.start_task(self)

    def identify_again(self) -> None:
        super().identify_again()
        if not self.connection.client.is_proxy:
            self.connection.client = self.client

    def schedule(self, request: bytes) -> None:
        """Start a call on the fast path, now or when it is its client's turn."""
        clients, usual = self.client.registry, self.route.lane
        if clients is None or usual is None:
            self._execute()
            return
        is_large = len(request) > limits.LARGE_REQUEST_BYTES
        lane = clients.lanes.choose(self.client, usual, is_large, self.began_at)
        if lane is not None:
            self._cost = len(request) if is_large else 1
            if not lane.try_enter(self._cost, self.began_at):
                self._enqueue(clients, lane, len(request) + limits.CALL_OVERHEAD_BYTES)
                return
            self._lane = lane
        self._execute()

    def _execute(self) -> None:
        assert self.route.start is not None
        assert self.request is not None
        self.start(self.route.start, self.request)

    def _enqueue(self, clients: Clients, lane: Lane, size_bytes: int) -> None:
        self.admitted_at = math.inf
        if not clients.lanes.may_queue(self.client):
            self.finish(limit_reached(f"{limits.QUEUED_BYTES // MIB} MiB of queued requests"))
            return
        self._lane = lane
        self._waiter = Waiter(self.client, self._cost, size_bytes, self._dequeued, self._give_up)
        lane.enqueue(self._waiter)

    def _dequeued(self) -> None:
        self._waiter, self.admitted_at = None, time.monotonic()
        clients = self.client.registry
        assert clients is not None
        # Behind reads that wait for room, another one would probably be discarded.
        size_bytes = clients.replies.expected_bytes(self.connection) if self.method.name == "Range" else 0
        if size_bytes:
            self._leave_lane(math.nan)
            self._defer(clients, size_bytes)
        else:
            self._execute()

    def _give_up(self) -> None:
        self.end(limit_reached(f"{limits.QUEUED_S:.0f} s of queued requests"))

    def _leave_lane(self, entered_at: float) -> None:
        lane, waiter, self._lane, self._waiter = self._lane, self._waiter, None, None
        if lane is not None and waiter is not None:
            lane.withdraw(waiter)
        elif lane is not None:
            lane.leave(self._cost, entered_at, time.monotonic())

    def settle(self, clients: Clients, is_wanted: bool) -> bool:
        """Release what the call holds and account for its result. Return False if its reply does not fit in
        memory now; the call is then executed again later. `is_wanted`: the client still waits."""
        now = time.monotonic()
        if self._lane is not None:
            self._leave_lane(self.admitted_at)
        elif self.route.lane is not None:
            clients.lanes.bypassed(self.client, now)
        if self._deferred is not None:
            clients.replies.forget(self._deferred)
            self._deferred = None
        if (
            self.reply is not None
            and (size_bytes := len(self.reply)) > limits.LARGE_REPLY_BYTES
            and is_wanted
        ):
            self.client.demanding_at = now
            if not clients.replies.fits(self.connection) and self._may_repeat():
                self._defer(clients, size_bytes)
                return False
            clients.replies.sent(self.connection, size_bytes)
        clients.ended(self, self.request or b"", now)
        return True

    def _may_repeat(self) -> bool:
        return self._ended_by is None and is_read(self.method.name, self.request or b"")

    def _defer(self, clients: Clients, size_bytes: int) -> None:
        self.reply = self.withdraw = self._scope = None
        self.has_no_task, self.admitted_at = True, math.inf
        self._deferred = Deferred(self.connection, size_bytes, self._restart, self.end)
        clients.replies.defer(self._deferred)

    def _restart(self) -> None:
        self.admitted_at = time.monotonic()
        self._execute()
