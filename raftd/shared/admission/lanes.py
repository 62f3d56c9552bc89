"""Fair queuing for the requests of busy clients, so that a flood waits here instead of ahead of others.

The queues behind this point (sessions, the log, the peer links) are first in, first out, so they must stay
short. A lane therefore admits only a window of work, which it sizes as TCP Vegas does: large enough to keep
the cluster busy, but adding little to the latency that a minimal window has. Modest clients bypass the lanes.
"""

import heapq
import math
import time
from collections.abc import Callable
from typing import Final

import trio

from raftd.shared.admission.shares import has_share
from raftd.shared.tasks.polling import Poller
from raftd.shared.usage import limits
from raftd.shared.usage.client import Client

_QUEUED_METHODS: Final = ("Range", "Put", "DeleteRange", "Txn", "LeaseGrant", "LeaseRevoke")
"""Keepalives, health checks and administration are never queued."""


class Waiter:
    """A queued request. `start` is None once it has been started or withdrawn. If it waits too long,
    `give_up` is called, which must withdraw it; without that it is admitted."""

    def __init__(
        self,
        client: Client,
        cost: int,
        size_bytes: int,
        start: Callable[[], None],
        give_up: Callable[[], None] | None = None,
    ) -> None:
        self.queued_at = time.monotonic()
        self.give_up = give_up
        self.client = client
        self.cost = cost
        self.size_bytes = size_bytes
        self.start: Callable[[], None] | None = start


class Lanes:
    """A server's lanes: one for each kind of small request, by count, and one for large ones, by bytes.

    Times are those of `time.monotonic`, which costs a fraction of Trio's clock.
    """

    def __init__(self) -> None:
        self.contended_until = -math.inf
        """Until then, a modest client counts as present."""
        self.queued_bytes = 0
        self.delayed = 0
        """The total of requests that had to wait."""
        self.large = Lane(self, limits.BYTES_WINDOW, limits.LONE_QUEUING_DELAY_S)
        self.commands = Lane(self, limits.OPERATIONS_WINDOW, math.inf)
        self.reads = Lane(self, limits.OPERATIONS_WINDOW, math.inf)
        self.of_method = {name: Lane(self, limits.CALLS_WINDOW, math.inf) for name in _QUEUED_METHODS}

    def expire(self, now: float) -> None:
        """End the waits that have lasted too long, as they do while there is no leader."""
        for lane in (self.large, self.commands, self.reads, *self.of_method.values()):
            lane.expire(now - limits.QUEUED_S)

    def choose(self, client: Client, usual: "Lane", is_large: bool, now: float) -> "Lane | None":
        """Return the lane for a request that `client.in_flight` includes; None if it needs none."""
        if client.is_proxy or not (is_large or client.in_flight > limits.MODEST_CALLS):
            return None
        client.demanding_at = now
        if is_large:
            return self.large
        return usual if client.in_flight > limits.BUSY_CALLS else None

    def bypassed(self, client: Client, now: float) -> None:
        """Record the end of a request that needed no lane. At its start, a flood looks modest too."""
        if client.demanding_at < now - limits.MODEST_S and not client.is_proxy:
            if now >= self.contended_until:
                self.large.shrink()  # its window was sized for a much longer delay
            self.contended_until = now + limits.MODEST_S

    def may_queue(self, client: Client) -> bool:
        return has_share(client.queued_bytes, self.queued_bytes, limits.QUEUED_BYTES)


class Lane:
    """Admits a window of requests, or a single larger one, and queues the others by self-clocked fair
    queuing. `lone_delay_s` is the queuing delay allowed while no modest client is present."""

    def __init__(self, lanes: Lanes, windows: tuple[int, int], lone_delay_s: float) -> None:
        self._lanes = lanes
        self._window_min, self._window_max = windows
        self._lone_delay_s = lone_delay_s
        self._is_always_on = lone_delay_s < math.inf
        self.in_flight = 0
        self.window = self._window_min
        self._queue: list[tuple[int, int, Waiter]] = []
        """A heap by virtual finish time, then by arrival."""
        self._waiting = 0
        self._finish_times: dict[Client, int] = {}
        self._virtual_time = 0
        self._will_start = False
        self._base_s = 0.0
        """The latency at the minimal window."""
        self._probe_at = -math.inf
        self._window_after_probe = 0
        """Not 0 during a probe."""
        self._round_began = -math.inf
        self._round_cost = 0
        self._round_count = 0
        self._round_s = 0.0
        self._was_full = False

    def try_enter(self, cost: int, now: float) -> bool:
        """Admit a request if it need not wait. The caller must call `leave` when it ends."""
        if self._waiting or not self._has_capacity(cost, now):
            return False
        self.in_flight += cost
        return True

    def enqueue(self, waiter: Waiter) -> None:
        """Queue a request that `try_enter` has declined. It has entered when its `start` is called."""
        finish_time = max(self._virtual_time, self._finish_times.get(waiter.client, 0)) + waiter.cost
        self._finish_times[waiter.client] = finish_time
        self._lanes.delayed += 1
        heapq.heappush(self._queue, (finish_time, self._lanes.delayed, waiter))
        self._count(waiter, 1)
        self._was_full = True

    async def enter(self, client: Client, cost: int, size_bytes: int) -> None:
        """Like `enqueue`, for a task."""
        admitted = trio.Event()
        waiter = Waiter(client, cost, size_bytes, admitted.set)
        self.enqueue(waiter)
        try:
            await admitted.wait()
        except BaseException:
            self.withdraw(waiter)
            if admitted.is_set():
                self.leave(cost, math.nan, time.monotonic())
            raise

    def expire(self, queued_before: float) -> None:
        for _, _, waiter in list(self._queue):
            if waiter.start is not None and waiter.queued_at < queued_before:
                if waiter.give_up is None:
                    self._admit(waiter)
                else:
                    waiter.give_up()

    def withdraw(self, waiter: Waiter) -> None:
        """Remove a request from the queue, if it is still there."""
        if waiter.start is not None:
            waiter.start = waiter.give_up = None
            self._count(waiter, -1)
            if len(self._queue) > 2 * self._waiting:
                self._queue = [item for item in self._queue if item[2].start is not None]
                heapq.heapify(self._queue)

    def leave(self, cost: int, entered_at: float, now: float) -> None:
        """Record the end of an admitted request. `entered_at` is NaN if its latency says nothing."""
        self.in_flight -= cost
        if entered_at >= self._round_began and (self._is_always_on or now < self._lanes.contended_until):
            self._round_cost += cost
            self._round_count += 1
            self._round_s += now - entered_at
            if self._round_cost >= self.window:
                self._end_round(now)
        if self._waiting and not self._will_start:
            self._will_start = True
            Poller.get().call_soon(self._start_waiting)

    def shrink(self) -> None:
        """Restart from the minimal window."""
        self.window = self._window_min
        self._window_after_probe = min(self._window_after_probe, self._window_min)

    def _has_capacity(self, cost: int, now: float) -> bool:
        is_on = self._is_always_on or now < self._lanes.contended_until
        return not self.in_flight or self.in_flight + cost <= (self.window if is_on else self._window_max)

    def _end_round(self, now: float) -> None:
        latency_s = self._round_s / self._round_count
        if self._window_after_probe:
            self._base_s, self._probe_at = latency_s, now + limits.PROBE_INTERVAL_S
            self.window, self._window_after_probe = self._window_after_probe, 0
        elif now >= self._probe_at:
            self.window, self._window_after_probe = self._window_min, self.window
        else:
            self._base_s = min(self._base_s, latency_s)
            delay_s = limits.QUEUING_DELAY_S if now < self._lanes.contended_until else self._lone_delay_s
            least, most = limits.WINDOW_STEP_MIN, limits.WINDOW_STEP_MAX
            factor = (self._base_s + delay_s) / max(latency_s, 1e-6)
            is_coarse = self._is_always_on and now < self._lanes.contended_until  # one more request is a lot
            if latency_s < self._base_s + delay_s / 2 and not is_coarse:
                factor = max(factor, 2.0)  # slow start; over a long link the ratio is close to 1
            factor = max(least, min(factor, most if self._was_full else 1.0))
            self.window = max(self._window_min, min(math.ceil(self.window * factor), self._window_max))
        self._round_began, self._round_cost, self._round_count, self._round_s = now, 0, 0, 0.0
        self._was_full = self._waiting > 0

    def _start_waiting(self) -> None:
        self._will_start = False
        now = time.monotonic()
        while self._waiting and self._has_capacity(self._queue[0][2].cost, now):
            self._virtual_time, _, waiter = heapq.heappop(self._queue)
            self._admit(waiter)

    def _admit(self, waiter: Waiter) -> None:
        start = waiter.start
        if start is not None:
            waiter.start = waiter.give_up = None
            self._count(waiter, -1)
            self.in_flight += waiter.cost
            start()

    def _count(self, waiter: Waiter, sign: int) -> None:
        self._waiting += sign
        self._lanes.queued_bytes += sign * waiter.size_bytes
        waiter.client.queued_bytes += sign * waiter.size_bytes
        if not self._waiting:
            self._finish_times.clear()
            self._queue.clear()
        elif len(self._finish_times) > 2 * self._waiting + limits.BUSY_CALLS:
            times = self._finish_times.items()
            self._finish_times = {client: at for client, at in times if at > self._virtual_time}
