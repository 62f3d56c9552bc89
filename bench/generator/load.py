"""Generates one process's share of the load: clients in a closed loop, or a fixed rate in an open loop.

All times are on Trio's clock, so that tests can substitute their own.
"""

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import trio

from bench.config import ERROR_PAUSE_S, OPERATIONS_MAX
from bench.generator.keys import chooser, key_at
from bench.generator.operations import Connection, OperationFailed
from bench.generator.recorder import READ, WRITE, Recorder
from bench.generator.workload import Workload

_INSTANT_S = 1e-8


class Generator:
    """The load generator. The first operation is due at `start`; the measured window opens after the warm-up.

    Closed loop: each client sends its next operation when the previous one has finished. Open loop: operation
    n is due at `start + n / rate`, regardless of earlier ones. The next free client takes it. If there is
    none, its response time includes the wait for one.

    With a `total`, the window opens only when the warm-up's operations have ended, so that every counted
    operation lies entirely inside the window.
    """

    def __init__(self, workload: Workload, connections: Sequence[Connection], start: float) -> None:
        self._workload = workload
        self._start_time = start
        self.begin = start + workload.warmup_s
        self.end = self.begin + workload.seconds if workload.seconds is not None else float("inf")
        self.recorder = Recorder(self.begin, open_loop=workload.rate is not None)
        self.operations_limit_reached = self.space_limit_reached = False
        self._prefix = workload.key_prefix
        self._writes_left = math.inf if workload.writes_max is None else workload.writes_max
        source = random.Random(workload.seed)
        self._random = source
        self._next_key = chooser(
            workload.distribution,
            workload.key_space,
            source,
            first=workload.worker,
            step=workload.workers,
        )
        self._value = source.randbytes(workload.value_size)
        self._reads_share = workload.reads_share
        self._measured_count = 0
        """The number of operations that have ended since the window opened."""
        self._operations_max = min(workload.total or OPERATIONS_MAX, OPERATIONS_MAX)
        self._next_slot = 0
        self._in_flight = 0
        self._batches: dict[tuple[Connection, int], list[_Client]] = {}
        """Clients whose next operations are waiting to be started as a batch, by connection and kind."""
        self._batch_window = trio.lowlevel.ParkingLot()
        self._clients = [
            _Client(connections[number % len(connections)], self._on_ended)
            for number in range(workload.clients)
        ]
        self._free_clients: deque[_Client] = deque()
        self._client_freed = trio.lowlevel.ParkingLot()
        self._nursery: trio.Nursery | None = None

    async def run(self, stop: trio.Event) -> None:
        """Run until the window is over and all operations have finished, or until `stop` is set. Then
        complete the recording."""
        await trio.sleep_until(self._start_time)
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._stop_when, stop, self._nursery.cancel_scope)
            self._nursery.start_soon(self._run_batcher)
            if self._workload.total is not None:
                await self._warm_up()
            if not self.space_limit_reached:
                await self._send_load()
            self._nursery.cancel_scope.cancel()
        self._nursery = None
        self._complete_recording()

    async def _warm_up(self) -> None:
        planned_begin = self.end = self.begin
        self.begin = self.recorder.begin = math.inf
        await self._send_load()
        if not self.space_limit_reached:
            self._start_time = self.begin = self.recorder.begin = max(planned_begin, trio.current_time())
            self._next_slot, self.end = 0, math.inf
            self.recorder.recording.opened_s = self.begin - planned_begin

    async def _send_load(self) -> None:
        """Send operations until the end or the limit, and wait for their answers."""
        self._free_clients.clear()
        if self._workload.rate is None:
            for client in self._clients:
                self._start_next(client, trio.current_time())
        else:
            self._free_clients += self._clients
            await self._keep_rate()
        while len(self._free_clients) < self._workload.clients:
            await self._client_freed.park()

    @staticmethod
    async def _stop_when(stop: trio.Event, scope: trio.CancelScope) -> None:
        await stop.wait()
        scope.cancel()

    def _start_next(self, client: _Client, now: float) -> None:
        """Start the client's next operation, in an open loop only if one is waiting for a client. Otherwise
        mark the client as free."""
        due = None if self._workload.rate is None else self._due_time(self._next_slot)
        is_client_needed = due is None or (due < now and not self._free_clients)
        if now < self.end and self._may_send() and is_client_needed:
            self._begin_operation(client, due)
        else:
            self._free_clients.append(client)
            self._client_freed.unpark()

    async def _start_next_later(self, client: _Client) -> None:
        await trio.sleep(ERROR_PAUSE_S)
        self._start_next(client, trio.current_time())

    async def _keep_rate(self) -> None:
        """Dispatch a free client whenever an operation falls due. Clients that are running late continue on
        their own."""
        while (
            self._measured_count < self._operations_max
            and (due := self._due_time(self._next_slot)) < self.end
        ):
            if self.space_limit_reached:  # even the puts that are overdue stay unsent
                return
            if due > trio.current_time():
                await trio.sleep_until(due)
            elif self._free_clients and self._may_send():
                # Take the clients in turn, so that all connections carry their share.
                self._begin_operation(self._free_clients.popleft(), waiting_since=None)
            else:
                await self._client_freed.park()
                if trio.current_time() >= self.end:
                    return

    def _due_time(self, slot: int) -> float:
        workload = self._workload
        assert workload.rate is not None
        return self._start_time + (slot * workload.workers + workload.worker) / workload.rate

    def _count_write(self) -> None:
        """Count a put against the space limit, and close the window if it is the last put that fits."""
        self._writes_left -= 1
        if self._writes_left <= 0 and not self.space_limit_reached:
            self.space_limit_reached = True
            self.end = min(self.end, trio.current_time())

    def _may_send(self) -> bool:
        return self._measured_count + self._in_flight < self._operations_max

    def _begin_operation(self, client: _Client, waiting_since: float | None) -> None:
        is_read = self._reads_share and (
            self._reads_share == 1.0 or self._random.random() < self._reads_share
        )
        client.key, client.kind = key_at(self._next_key(), self._prefix), READ if is_read else WRITE
        client.waiting_since, client.sent = waiting_since, None
        if not is_read:
            self._count_write()
        self._next_slot += 1
        self._in_flight += 1
        if client.has_task and not client.connection.can_begin:
            client.is_awaited = True
            return
        batch = self._batches.setdefault((client.connection, client.kind), [])
        batch.append(client)
        if len(batch) == self._in_flight:
            self._start_batches()  # no other operation could join the batch
        elif len(batch) == 1:
            self._batch_window.unpark()

    async def _run_batcher(self) -> None:
        """Start the operations triggered by one reply message as a batch. Starting them individually would
        cost twice as much."""
        while True:
            self._start_batches()
            # An operation past its deadline fails immediately, and its client has already queued the next
            # one.
            if self._batches:
                await trio.lowlevel.checkpoint()
            else:
                await self._batch_window.park()

    def _start_batches(self) -> None:
        batches, self._batches = self._batches, {}
        now = trio.current_time()
        for (connection, kind), clients in batches.items():
            for client in clients:
                client.sent = now
            operations = [(client.key, client.ended) for client in clients]
            if kind == READ:
                started_count = connection.begin_gets(operations)
            else:
                started_count = connection.begin_puts(self._value, operations)
            for client in clients[started_count:]:
                client.is_awaited = True
                if not client.has_task:
                    assert self._nursery is not None, "the run is over"
                    self._nursery.start_soon(self._run_on_task, client)

    async def _run_on_task(self, client: _Client) -> None:
        """Run the client's operation on a task, and any that follow it immediately."""
        client.has_task = True
        while client.is_awaited:
            client.is_awaited = False
            client.sent = trio.current_time()
            answer: bytes | Exception = b""
            try:
                if client.kind == READ:
                    answer = client.key if await client.connection.get(client.key) else b""
                else:
                    await client.connection.put(client.key, self._value)
            except OperationFailed as failure:
                answer = failure
            self._on_ended(client, answer)
        client.has_task = False

    def _on_ended(self, client: _Client, answer: bytes | Exception) -> None:
        """Record a result, and start the client's next operation."""
        if self._nursery is None:
            return
        now = trio.current_time()
        self._in_flight -= 1
        sent, client.sent = client.sent, None
        assert sent is not None
        due = sent if client.waiting_since is None else client.waiting_since
        is_measured = now >= self.begin
        self._measured_count += is_measured
        if not isinstance(answer, bytes):
            self.recorder.failed(client.kind, due, sent, now, str(answer))
        else:
            self.recorder.done(client.kind, due, sent, now)
            # Parsing the reply would cost as much as all the rest, and the reply contains the key only if the
            # key exists.
            if client.kind == READ and is_measured and client.key not in answer:
                self.recorder.recording.not_found += 1
        if isinstance(answer, bytes) or self._workload.rate is not None:
            self._start_next(client, now)
        else:
            self._nursery.start_soon(self._start_next_later, client)

    def _complete_recording(self) -> None:
        """Complete the recording with the operations that were cut off, or were due and never sent."""
        now = trio.current_time()
        recorder = self.recorder
        self.operations_limit_reached = (
            self._workload.total is None and self._measured_count >= self._operations_max
        )
        recorder.recording.in_flight = self._in_flight
        for client in self._clients:
            if client.sent is not None:
                due = client.sent if client.waiting_since is None else client.waiting_since
                recorder.unanswered(client.kind, due, client.sent, now)
        if self._workload.rate is not None:
            self._record_unsent(self._workload.workers / self._workload.rate, now)
        recorder.close(now, self.end)
        if self._measured_count == self._workload.total:
            # The window includes the last answer and, at a fixed rate, the last operation's whole interval.
            rate = self._workload.rate
            end = max(now + _INSTANT_S, self._due_time(self._next_slot - 1) + 1 / rate if rate else now)
            recorder.recording.window_s = end - self.begin

    def _record_unsent(self, interval_s: float, now: float) -> None:
        unsent = math.ceil(round((min(now, self.end) - self._due_time(self._next_slot)) / interval_s, 6))
        if self._workload.total is not None:
            unsent = min(unsent, self._operations_max - self._measured_count - self._in_flight)
        if unsent <= 0 or now < self.begin:
            return
        self.recorder.recording.unsent = unsent
        unsent_reads = round(unsent * self._reads_share)
        last_due = self._due_time(self._next_slot + unsent - 1)
        for kind, count in ((READ, unsent_reads), (WRITE, unsent - unsent_reads)):
            self.recorder.backlog(kind, count, last_due, interval_s * unsent / max(count, 1), now)


class _Client:
    """A simulated caller with at most one operation, described by `kind` and `key`. `sent` is when the
    operation was sent, or None if it is not in flight. `waiting_since` is the operation's due time if it had
    to wait for a free client, and otherwise None."""

    __slots__ = ("connection", "ended", "has_task", "is_awaited", "key", "kind", "sent", "waiting_since")

    def __init__(self, connection: Connection, ended: Callable[[_Client, bytes | Exception], None]) -> None:
        self.connection = connection
        self.ended = partial(ended, self)
        self.sent: float | None = None
        self.waiting_since: float | None = None
        self.kind = WRITE
        self.key = b""
        # Whether the operation needs a task, and whether the client has one.
        self.is_awaited = self.has_task = False
