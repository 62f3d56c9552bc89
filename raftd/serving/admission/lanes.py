"""Fair queuing for the requests of busy clients, so that a flood waits here instead of ahead of others.

The queues behind this point (sessions, the log, the peer links) are first in, first out, so they must stay
short. A lane therefore admits only a `Window` of work.

A *busy* client has many calls in flight, and they pass through the lanes. A *modest* one has few, which
bypass them. The server is *contended* while it has a modest client. Only then do the windows of small
requests adapt to the latency, because only modest clients gain from a smaller window.

While the server is contended, a busy client loses some throughput.
"""

import heapq
import math
import time
from typing import Final

from raftd.serving.admission.shares import has_share, limit_reached
from raftd.serving.admission.window import Window
from raftd.serving.usage.client import Client
from raftd.shared.budgets import BUFFER_BYTES, LATENCY_GOAL_S, SMALL_BYTES
from raftd.shared.errors import Status
from raftd.shared.limits import MIB, REQUEST_TIMEOUT_S
from raftd.shared.tasks.polling import Poller

BUSY_CALLS: Final = 16
MODEST_CALLS: Final = BUSY_CALLS // 4
MODEST_S: Final = 2.0
"""A client with more than `BUSY_CALLS` in flight is busy, and its calls are queued. It is modest if for this
long it has had at most `MODEST_CALLS`, none of them large. Busy clients are slowed for this long after a
modest client's call."""
WINDOW_MIN: Final = BUSY_CALLS // 2
WINDOW_MAX: Final = 4_096
"""The largest window of a method's calls, which is that of a session."""
STREAM_WINDOW_MAX: Final = 4 * WINDOW_MAX
"""The largest window of the commands, and of the reads, of all session streams."""
LARGE_WINDOW_BYTES_MIN: Final = BUSY_CALLS * SMALL_BYTES
LARGE_WINDOW_BYTES_MAX: Final = BUFFER_BYTES // 16
LARGE_UNCONTENDED_DELAY_S: Final = 16 * LATENCY_GOAL_S
"""The latency that large requests may add while no modest client is present."""

_QUEUED_METHODS: Final = ("Range", "Put", "DeleteRange", "Txn", "LeaseGrant", "LeaseRevoke")
"""Keepalives, health checks and administration are never queued."""
_OVERHEAD_BYTES: Final = 2048


class Ticket:
    """A call or a session stream's batch, from its arrival to its result: `count` requests of `size_bytes` in
    total, which wait in `default_lane` unless they are large."""

    lane: Lane | None = None
    """The lane that it has entered or waits for."""
    cost = 0
    """What it takes of its lane's window: its bytes if it is large, and otherwise its count."""
    is_queued = False

    def __init__(self, client: Client, default_lane: Lane | None, count: int, size_bytes: int) -> None:
        self.client = client
        self.default_lane = default_lane
        self.count = count
        self.size_bytes = size_bytes
        self.began_at = self.admitted_at = time.monotonic()
        """`admitted_at` is infinite while it waits."""

    def start(self) -> None:
        """Execute the requests. Never raises."""
        raise NotImplementedError

    def refuse(self, status: Status) -> None:
        """Answer the requests with `status`, and release the ticket. Never raises."""
        raise NotImplementedError

    def remaining_s(self) -> float:
        """Return how much longer the caller will wait; 0 if it has not said."""
        raise NotImplementedError


class Lanes:
    """A server's lanes: one for each kind of small request, by count, and one for large ones, by bytes.

    Times are those of `time.monotonic`.
    """

    def __init__(self) -> None:
        self.contended_until = -math.inf
        """Until then, a modest client counts as present."""
        self.queued_bytes = 0
        self.delayed = 0
        """The total of requests that had to wait."""
        # Large requests are paced even without a modest client here, since other servers may have some.
        self.large = Lane(self, LARGE_WINDOW_BYTES_MIN, LARGE_WINDOW_BYTES_MAX, LARGE_UNCONTENDED_DELAY_S)
        self.commands = Lane(self, WINDOW_MIN, STREAM_WINDOW_MAX)
        self.reads = Lane(self, WINDOW_MIN, STREAM_WINDOW_MAX)
        self.of_method = {name: Lane(self, WINDOW_MIN, WINDOW_MAX) for name in _QUEUED_METHODS}

    def admit(self, ticket: Ticket) -> None:
        """Start a ticket that its client's `in_flight` includes, now or in its turn; or refuse it."""
        lane = self._lane_for(ticket)
        if lane is None or lane.try_enter(ticket):
            ticket.start()
        elif has_share(ticket.client.queued_bytes, self.queued_bytes, BUFFER_BYTES):
            lane.enqueue(ticket)
        else:
            ticket.refuse(queue_is_full())

    def release(self, ticket: Ticket, now: float) -> None:
        """Free the place of a ticket that has its result, or whose caller has left."""
        lane, ticket.lane = ticket.lane, None
        client = ticket.client
        if lane is not None:
            lane.leave(ticket, now)
        elif ticket.default_lane is not None and _is_modest(client, now):
            # This is judged when a call ends, because the first calls of a flood look modest too.
            if now >= self.contended_until:
                self.large.window.shrink()  # its window was sized for a much longer delay
            self.contended_until = now + MODEST_S

    def expire(self, now: float) -> None:
        """Refuse the tickets that have waited for a request timeout, which happens while there is no leader.
        A ticket stays if its caller's deadline is at least another request timeout away."""
        status = limit_reached(f"{REQUEST_TIMEOUT_S:.0f} s of queued requests")
        for lane in (self.large, self.commands, self.reads, *self.of_method.values()):
            for ticket in lane.queued_before(now - REQUEST_TIMEOUT_S):
                if ticket.is_queued and ticket.remaining_s() < REQUEST_TIMEOUT_S:
                    ticket.refuse(status)

    def count_queued(self, client: Client, change_bytes: int) -> None:
        self.queued_bytes += change_bytes
        client.queued_bytes += change_bytes

    def _lane_for(self, ticket: Ticket) -> Lane | None:
        client = ticket.client
        is_large = ticket.size_bytes > ticket.count * SMALL_BYTES
        if (
            ticket.default_lane is None
            or client.is_proxy
            or not (is_large or client.in_flight > MODEST_CALLS)
        ):
            return None
        client.demanding_at = ticket.began_at
        ticket.cost = ticket.size_bytes if is_large else ticket.count
        if is_large:
            return self.large
        return ticket.default_lane if client.in_flight > BUSY_CALLS else None


def _is_modest(client: Client, now: float) -> bool:
    return client.demanding_at < now - MODEST_S and not client.is_proxy


def queue_is_full() -> Status:
    return limit_reached(f"{BUFFER_BYTES // MIB} MiB of queued requests")


class Lane:
    """Admits a window of requests, or a single larger one, and queues the others by self-clocked fair
    queuing. `uncontended_delay_s` is the queuing delay allowed while no modest client is present."""

    def __init__(
        self, lanes: Lanes, window_min: int, window_max: int, uncontended_delay_s: float = math.inf
    ) -> None:
        self._lanes = lanes
        self._uncontended_delay_s = uncontended_delay_s
        self._always_adapts = uncontended_delay_s < math.inf
        self.in_flight = 0
        self.window = Window(window_min, window_max)
        self._queue: list[tuple[int, int, Ticket]] = []
        """A heap by virtual finish time, then by arrival. It may hold tickets that have left."""
        self._queued_count = 0
        self._finish_times: dict[Client, int] = {}
        self._virtual_time = 0
        self._is_start_scheduled = False

    def try_enter(self, ticket: Ticket) -> bool:
        """Let a ticket in if it need not wait."""
        if self._queued_count or not self._has_capacity(ticket.cost, ticket.began_at):
            return False
        ticket.lane = self
        self.in_flight += ticket.cost
        return True

    def enqueue(self, ticket: Ticket) -> None:
        """Queue a ticket that `try_enter` has declined. It has entered when it is started."""
        finish_time = max(self._virtual_time, self._finish_times.get(ticket.client, 0)) + ticket.cost
        self._finish_times[ticket.client] = finish_time
        self._lanes.delayed += 1
        heapq.heappush(self._queue, (finish_time, self._lanes.delayed, ticket))
        ticket.lane = self
        ticket.admitted_at = math.inf
        self._count_queued(ticket, 1)
        self.window.was_full = True

    def queued_before(self, when: float) -> list[Ticket]:
        return [ticket for _, _, ticket in self._queue if ticket.began_at < when]

    def leave(self, ticket: Ticket, now: float) -> None:
        """Remove a ticket from the queue, or record the end of one that has entered."""
        if ticket.is_queued:
            self._count_queued(ticket, -1)
            if len(self._queue) > 2 * self._queued_count:
                self._queue = [item for item in self._queue if item[2].is_queued]
                heapq.heapify(self._queue)
            return
        self.in_flight -= ticket.cost
        entered_at = ticket.admitted_at
        if entered_at >= self.window.round_began and self._is_adapting(now):
            is_round_complete = self.window.record(ticket.cost, now - entered_at)
            if is_round_complete:
                self._end_round(now)
        if self._queued_count and not self._is_start_scheduled:
            self._is_start_scheduled = True
            Poller.get().call_soon(self._start_waiting)

    def _is_adapting(self, now: float) -> bool:
        return self._always_adapts or now < self._lanes.contended_until

    def _has_capacity(self, cost: int, now: float) -> bool:
        limit = self.window.size if self._is_adapting(now) else self.window.size_max
        return not self.in_flight or self.in_flight + cost <= limit

    def _end_round(self, now: float) -> None:
        is_contended = now < self._lanes.contended_until
        delay_s = LATENCY_GOAL_S if is_contended else self._uncontended_delay_s
        # While a modest client is present, one more large request is already a lot.
        self.window.end_round(now, delay_s, may_slow_start=not (self._always_adapts and is_contended))
        self.window.was_full = self._queued_count > 0

    def _start_waiting(self) -> None:
        self._is_start_scheduled = False
        now = time.monotonic()
        while self._queued_count and self._has_capacity(self._queue[0][2].cost, now):
            self._virtual_time, _, ticket = heapq.heappop(self._queue)
            if ticket.is_queued:
                self._count_queued(ticket, -1)
                self.in_flight += ticket.cost
                ticket.admitted_at = now
                ticket.start()

    def _count_queued(self, ticket: Ticket, sign: int) -> None:
        """Account for a ticket that enters the queue (`sign` is 1) or leaves it (-1)."""
        ticket.is_queued = sign > 0
        self._queued_count += sign
        self._lanes.count_queued(ticket.client, sign * (ticket.size_bytes + _OVERHEAD_BYTES))
        if not self._queued_count:
            self._finish_times.clear()
            self._queue.clear()
        elif len(self._finish_times) > 2 * self._queued_count + BUSY_CALLS:
            times = self._finish_times.items()
            self._finish_times = {client: at for client, at in times if at > self._virtual_time}
