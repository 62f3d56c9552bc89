"""Generates one process's share of the load: clients in a closed loop, or a fixed rate in an open loop.

All times are on Trio's clock, so that tests can substitute their own.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial

import trio

from bench.config import ERROR_PAUSE_S, OPERATIONS_MAX
from bench.generator.connections import Connection, OperationFailed
from bench.generator.keys import chooser, key_at
from bench.generator.recorder import READ, WRITE, Recorder
from bench.generator.workload import Workload


class Generator:
    """The load generator. The first operation is due at `start`; the measured window opens after the warm-up.

    Closed loop: each client sends its next operation when the previous one has finished. Open loop: operation
    n is due at `start + n / rate`, regardless of earlier ones. The next free client takes it, and its
    response time is measured from when it was due.
    """

    def __init__(self, workload: Workload, connections: Sequence[Connection], start: float) -> None:
        self._workload = workload
        self._connections = connections
        self._start = start
        self.begin = start + workload.warmup_s
        self.end = self.begin + workload.seconds if workload.seconds is not None else float("inf")
        self.recorder = Recorder(self.begin, open_loop=workload.rate is not None)
        self.operations_limit_reached = False
        source = random.Random(workload.seed)
        self._source = source
        self._next_key = chooser(
            workload.distribution,
            workload.key_space,
            source,
            first=workload.worker,
            step=workload.workers,
        )
        self._value = source.randbytes(workload.value_size)
        self._reads_share = workload.reads_share
        self._sent = 0
        self._slot = 0
        self._in_flight = 0
        self._batches: dict[tuple[Connection, int], list[_Client]] = {}
        """Clients whose next operations are waiting to be started as a batch, by connection and kind."""
        self._batch_window = trio.lowlevel.ParkingLot()
        self._free: list[_Client] = []
        self._freed = trio.lowlevel.ParkingLot()
        self._nursery: trio.Nursery | None = None

    async def run(self, stop: trio.Event) -> None:
        """Run until the window is over and all operations have finished, or until `stop` is set. Then
        complete the recording."""
        connections = self._connections
        self._free = [
            _Client(connections[number % len(connections)], self._ended)
            for number in range(self._workload.clients)
        ]
        await trio.sleep_until(self._start)
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._stop_when, stop, self._nursery.cancel_scope)
            self._nursery.start_soon(self._run_batcher)
            if self._workload.rate is None:
                clients, self._free = self._free, []
                for client in clients:
                    self._start_next(client, trio.current_time())
            else:
                await self._keep_rate()
            while len(self._free) < self._workload.clients:
                await self._freed.park()
            self._nursery.cancel_scope.cancel()
        self._nursery = None
        self._close()

    @staticmethod
    async def _stop_when(stop: trio.Event, scope: trio.CancelScope) -> None:
        await stop.wait()
        scope.cancel()

    def _start_next(self, client: "_Client", now: float) -> None:
        """Start the client's next operation if one is due; otherwise mark the client as free."""
        due = now if self._workload.rate is None else self._due(self._slot)
        if due <= now < self.end and self._may_send(due):
            self._slot += 1
            self._sent += due >= self.begin
            self._operate(client, due)
        else:
            self._free.append(client)
            self._freed.unpark()

    async def _start_next_later(self, client: "_Client") -> None:
        await trio.sleep(ERROR_PAUSE_S)
        self._start_next(client, trio.current_time())

    async def _keep_rate(self) -> None:
        """Dispatch a free client whenever an operation falls due. Clients that are running late continue on
        their own."""
        while self._may_send(due := self._due(self._slot)) and (now := trio.current_time()) < self.end:
            if due > now:
                await trio.sleep_until(due)
            elif self._free:
                self._start_next(self._free.pop(), now)
            else:
                await self._freed.park()

    def _due(self, slot: int) -> float:
        workload = self._workload
        assert workload.rate is not None
        return self._start + (slot * workload.workers + workload.worker) / workload.rate

    def _may_send(self, due: float) -> bool:
        if due < self.begin:
            return True
        if due >= self.end or (self._workload.total is not None and self._sent >= self._workload.total):
            return False
        if self._sent >= OPERATIONS_MAX:
            self.operations_limit_reached = True
            return False
        return True

    def _operate(self, client: "_Client", due: float) -> None:
        reads = self._reads_share and (self._reads_share == 1.0 or self._source.random() < self._reads_share)
        client.key, client.kind = key_at(self._next_key()), READ if reads else WRITE
        client.due = due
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
                started = connection.begin_gets(operations)
            else:
                started = connection.begin_puts(self._value, operations)
            for client in clients[started:]:
                client.is_awaited = True
                if not client.has_task:
                    assert self._nursery is not None, "the run is over"
                    self._nursery.start_soon(self._await, client)

    async def _await(self, client: "_Client") -> None:
        """Run the client's operation on a task, and any that follow it immediately."""
        client.has_task = True
        while client.is_awaited:
            client.is_awaited = False
            client.sent = trio.current_time()
            answer: bytes | Exception = b""
            try:
                if client.kind == READ:
                    await client.connection.get(client.key)
                else:
                    await client.connection.put(client.key, self._value)
            except OperationFailed as failure:
                answer = failure
            self._ended(client, answer)
        client.has_task = False

    def _ended(self, client: "_Client", answer: bytes | Exception) -> None:
        """Record a result, and start the client's next operation."""
        if self._nursery is None:
            return
        now = trio.current_time()
        self._in_flight -= 1
        if isinstance(answer, bytes):
            self.recorder.done(client.kind, client.due, client.sent, now)
        else:
            self.recorder.failed(client.due, now, str(answer))
        if isinstance(answer, bytes) or self._workload.rate is not None:
            self._start_next(client, now)
        else:
            self._nursery.start_soon(self._start_next_later, client)

    def _close(self) -> None:
        """Record the window's actual length, and the operations that were due in it but not completed."""
        recording = self.recorder.recording
        recording.in_flight = self._in_flight
        over = min(trio.current_time(), self.end)
        recording.window_s = max(0.0, over - self.begin)
        if self._workload.rate is not None and self._workload.seconds is not None:
            while self._due(self._slot) < over:
                recording.unsent += self._due(self._slot) >= self.begin
                self._slot += 1


class _Client:
    """A simulated caller with at most one operation in flight, described by `due`, `sent`, `kind` and
    `key`."""

    __slots__ = ("connection", "due", "ended", "has_task", "is_awaited", "key", "kind", "sent")

    def __init__(self, connection: Connection, ended: Callable[["_Client", bytes | Exception], None]) -> None:
        self.connection = connection
        self.ended = partial(ended, self)
        self.due = self.sent = 0.0
        self.kind = WRITE
        self.key = b""
        # Whether the operation needs a task, and whether the client has one.
        self.is_awaited = self.has_task = False
