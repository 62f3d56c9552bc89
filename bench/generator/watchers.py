"""One process's share of `bench watch`: watchers of one prefix and, in the first process, the writer.

An operation is one event delivered to one watcher. Its latency is measured from when the write was sent,
which is carried in the value, on the monotonic clock that all processes of a machine share. Writes are sent
on schedule and may overtake each other. They are numbered, so that a watcher can tell which it has not seen.
"""

import math
import struct
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Self

import trio

from bench.config import OPEN_LOOP_CLIENTS_MAX, READY_TIMEOUT_S
from bench.generator.connections import open_connections, rotated_endpoints
from bench.generator.endpoint_check import NoServer
from bench.generator.operations import OperationFailed, Writer
from bench.generator.recorder import EVENT, Recorder
from bench.generator.workload import Workload
from clientctl.errors import KeyValueError
from clientctl.watch import Watch

HEADER = struct.Struct("<qqq")
"""The event's number, due time and send time, in nanoseconds of the monotonic clock. The last event has the
number END, and the number of acknowledged writes in place of its due time."""

END = -1
MISSED = "an event was not delivered"
REPEATED = "an event was delivered again, or out of order"
UNFINISHED = "a watcher timed out before receiving all events"


def prefix(workload: Workload) -> bytes:
    return b"%bwatch/%b/" % (workload.key_prefix, workload.token.encode())


@dataclass(slots=True)
class _Progress:
    """What one watcher has seen. `skipped` holds the numbers below `expected` that have not arrived, each
    with the time at which a later one did."""

    expected: int = 0
    revision: int = 0
    skipped: dict[int, float] = field(default_factory=dict)
    is_finished: bool = False


class Watchers:
    """Established watches and the optional writer. `run` measures their events."""

    def __init__(self, workload: Workload, watches: Sequence[Watch], writer: Writer | None) -> None:
        assert workload.rate is not None
        self._workload = workload
        self._interval_s = 1 / workload.rate
        self._watches = watches
        self._writer = writer
        self._sent_count = self._acknowledged_count = 0
        self._monotonic_offset_s = time.monotonic() - trio.current_time()
        self._start_time = self.begin = self.end = 0.0
        self.recorder = Recorder(0.0, open_loop=True)
        self.operations_limit_reached = self.space_limit_reached = False

    def starting_at(self, start: float) -> Self:
        """Set when the first write is due, on Trio's clock, and return self."""
        workload = self._workload
        self._start_time, self.begin = start, start + workload.warmup_s
        assert workload.seconds is not None
        self.end = self.begin + workload.seconds
        self.recorder = Recorder(self.begin, open_loop=True)
        return self

    async def run(self, stop: trio.Event) -> None:
        """Run until every watcher has seen the last event, time runs out, or `stop` is set."""
        watchers = [_Progress() for _ in self._watches]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stop_when, stop, nursery.cancel_scope)
            nursery.cancel_scope.deadline = self.end + 2 * self._workload.timeout_s
            async with trio.open_nursery() as parts:
                for watch, progress in zip(self._watches, watchers, strict=True):
                    parts.start_soon(self._listen, watch, progress)
                if self._writer is not None:
                    parts.start_soon(self._write_all, self._writer)
            nursery.cancel_scope.cancel()
        now = trio.current_time()
        due_count = self._count_due_before(min(now, self.end))
        for progress in watchers:
            for number, until in progress.skipped.items():
                self.recorder.unanswered(EVENT, self._due_time(number), self._due_time(number), until)
            self.recorder.backlog(
                EVENT, due_count - progress.expected, self._due_time(due_count - 1), self._interval_s, now
            )
            if not (progress.is_finished or stop.is_set()):
                self.recorder.error(now, UNFINISHED)
        if self._writer is not None and not stop.is_set():
            self.recorder.recording.unsent = due_count - self._sent_count
        self.recorder.close(now, self.end)

    @staticmethod
    async def _stop_when(stop: trio.Event, scope: trio.CancelScope) -> None:
        await stop.wait()
        scope.cancel()

    def _due_time(self, number: int) -> float:
        return self._start_time + number * self._interval_s

    def _count_due_before(self, moment: float) -> int:
        """Return the number of writes that are due before `moment`."""
        return math.ceil(round((moment - self._start_time) / self._interval_s, 6))

    async def _listen(self, watch: Watch, progress: _Progress) -> None:
        try:
            async for event in watch:
                now = trio.current_time()
                number, due_ns, sent_ns = HEADER.unpack_from(event.kv.value)
                if number == END:
                    acknowledged = due_ns  # in the last write, this field holds that count
                    received = progress.expected - len(progress.skipped)
                    self.recorder.error(now, MISSED, max(0, acknowledged - received))
                    break
                is_new = number >= progress.expected or number in progress.skipped
                if not is_new or event.kv.mod_revision < progress.revision:
                    self.recorder.error(now, REPEATED)
                    continue
                progress.skipped.pop(number, None)
                progress.skipped.update(dict.fromkeys(range(progress.expected, number), now))
                progress.expected, progress.revision = (
                    max(progress.expected, number + 1),
                    event.kv.mod_revision,
                )
                self.recorder.done(EVENT, self._trio_time(due_ns), self._trio_time(sent_ns), now)
        except KeyValueError as error:
            self.recorder.error(trio.current_time(), f"a watch ended: {error}")
            # The events that this watcher misses count as waiting until the end.
            await trio.sleep_until(self.end)
        progress.is_finished = True

    def _trio_time(self, monotonic_ns: int) -> float:
        return monotonic_ns / 1e9 - self._monotonic_offset_s

    def _monotonic_ns(self, moment: float) -> int:
        return int((moment + self._monotonic_offset_s) * 1e9)

    async def _write_all(self, writer: Writer) -> None:
        """Send each put when it is due, and END when all have finished."""
        slots = trio.Semaphore(OPEN_LOOP_CLIENTS_MAX)

        async def write(number: int, had_to_wait: bool) -> None:
            sent = trio.current_time()
            due = self._due_time(number) if had_to_wait else sent
            if await self._put(writer, number, self._monotonic_ns(due), self._monotonic_ns(sent)):
                self._acknowledged_count += 1
            slots.release()

        async with trio.open_nursery() as nursery:
            free_since = self._start_time
            for number in range(self._count_due_before(self.end)):
                await trio.sleep_until(self._due_time(number))
                is_full = not slots.value
                await slots.acquire()
                if is_full:
                    free_since = trio.current_time()
                if free_since >= self.end or trio.current_time() >= self.end + self._workload.timeout_s / 2:
                    break
                self._sent_count += 1
                nursery.start_soon(write, number, free_since > self._due_time(number))
        await trio.sleep_until(self.end)
        # Retry END until it is acknowledged. Watchers stop at the first one, so duplicates are harmless.
        # This loop retries a call, so there is no event to wait for.
        while not await self._put(writer, END, self._acknowledged_count, 0):  # noqa: ASYNC110
            await trio.sleep(self._interval_s)

    async def _put(self, writer: Writer, number: int, due_ns: int, sent_ns: int) -> bool:
        """Put an event, and return whether that was acknowledged."""
        value = HEADER.pack(number, due_ns, sent_ns).ljust(self._workload.value_size, b".")
        key = prefix(self._workload) + b"%d" % (max(number, 0) % self._workload.key_space)
        try:
            await writer.put(key, value)
        except OperationFailed as failure:
            self.recorder.error(trio.current_time(), failure.text)
            return False
        return True


@asynccontextmanager
async def open_watchers(workload: Workload) -> AsyncIterator[Watchers]:
    """Connect and create all watches. Raises NoServer if they are not all created in time."""
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(workload.credentials.client(endpoints, workload.timeout_s))
            for endpoints in rotated_endpoints(workload)
        ]
        watches = [
            clients[number % len(clients)].watch(prefix(workload), prefix=True)
            for number in range(workload.clients)
        ]
        await _begin_all(watches)
        writer = None
        if workload.worker == 0:
            (writer,) = await stack.enter_async_context(open_connections(replace(workload, connections=1)))
        yield Watchers(workload, watches, writer)
        for watch in watches:
            watch.close()


async def _begin_all(watches: Sequence[Watch]) -> None:
    """Create all watches concurrently, and wait until the servers have confirmed them."""
    failure: str | None = None
    try:
        with trio.move_on_after(READY_TIMEOUT_S) as scope:
            async with trio.open_nursery() as nursery:
                for watch in watches:
                    nursery.start_soon(watch.__aenter__)
    except* KeyValueError as group:
        failure = str(group.exceptions[0])
    if failure is not None:
        raise NoServer(f"the watches could not be created: {failure}")
    if scope.cancelled_caught:
        raise NoServer(f"the watches were not created after {READY_TIMEOUT_S:g} s")
