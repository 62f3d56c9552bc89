"""Connects the node to the store's writer threads: jobs go out, and reports come back to the Trio thread."""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Protocol

import trio

from raftd.core.messages import Envelope
from raftd.shared.limits import REQUEST_TIMEOUT_S
from raftd.shared.tasks import event_loop
from raftd.store import Flushed, FlushJob, Logged, Store, WriteJob, Writer

Report = Logged | Flushed | Exception


class NodeWriter(Protocol):
    """The writer's interface, which tests implement without threads."""

    def submit(self, job: WriteJob) -> None:
        """Queue a log write without blocking."""

    def flush(self, job: FlushJob) -> None:
        """Queue a flush without blocking."""

    async def close(self) -> bool:
        """Finish the submitted jobs and stop. Return False on timeout: a sync is hanging, and the data
        directory must stay open."""


StartWriter = Callable[[Callable[[list[Report]], None]], NodeWriter]
"""Starts a writer, given a callback for reports, which any thread may call."""


class WriterThread:
    """Wraps `raftd.store.Writer` so that Trio can close it."""

    def __init__(self, store: Store, done: Callable[[list[Report]], None]) -> None:
        self._writer = Writer(store, done, event_loop.priority())
        self.submit = self._writer.submit
        self.flush = self._writer.flush

    async def close(self) -> bool:
        with trio.move_on_after(REQUEST_TIMEOUT_S) as closing:
            await trio.to_thread.run_sync(self._writer.close, abandon_on_cancel=True)
        return not closing.cancelled_caught


@dataclass(slots=True)
class LogWrite:
    """A log write in flight, and the messages that must wait until it is durable."""

    last_index: int
    last_term: int
    messages: list[Envelope]


class WriterLink:
    """Calls `turn` on the Trio thread when a report arrives that somebody waits for. Waking that thread costs
    more than a small turn, so other reports wait for the next turn.

    Invariant: `_log_writes` holds, in order, the log writes that have not been reported durable.
    """

    def __init__(self, start: StartWriter, turn: Callable[[], None]) -> None:
        self._start = start
        self._turn = turn
        self._writer: NodeWriter | None = None
        self._log_writes: deque[LogWrite] = deque()
        self._durable_writes = 0
        self._reports: deque[list[Report]] = deque()
        self._has_unseen_reports = False
        """True if there may be reports that have not triggered a turn."""
        self.is_log_awaited = True
        """True if somebody waits for the log write in flight."""
        self.is_hung = False
        """True if closing the writer timed out on a hanging sync."""

    @property
    def is_started(self) -> bool:
        return self._writer is not None

    @property
    def log_writes(self) -> tuple[int, int]:
        """The number of log writes that have been submitted, and the number known to be durable."""
        return self._durable_writes + len(self._log_writes), self._durable_writes

    def start(self) -> None:
        call_on_trio = event_loop.call_from_thread()

        def on_reports(reports: list[Report]) -> None:
            """Receive reports, on one of the writer's threads."""
            self._reports.append(reports)
            # Set this before checking what is awaited, which a turn may be changing concurrently. At worst,
            # that turn asks for one more turn.
            self._has_unseen_reports = True
            if self.is_log_awaited or not isinstance(reports[-1], Logged):
                self._has_unseen_reports = False
                try:  # noqa: SIM105  # `suppress` would leave compiled code three times
                    call_on_trio(self._turn)
                except trio.RunFinishedError:
                    pass  # the node has stopped

        self._writer = self._start(on_reports)

    async def close(self) -> None:
        assert self._writer is not None, "only a writer that has been started can be closed"
        self.is_hung = not await self._writer.close()

    def flush(self, job: FlushJob) -> None:
        assert self._writer is not None, "the writer starts before the first turn"
        self._writer.flush(job)

    def write_log(self, job: WriteJob, messages: list[Envelope]) -> None:
        """Submit a log write; `messages` may be sent once it is durable."""
        last = job.entries[-1] if job.entries else None
        self._log_writes.append(LogWrite(last.index if last else 0, last.term if last else 0, messages))
        assert self._writer is not None, "the writer starts before the first turn"
        self._writer.submit(job)

    def hold(self, messages: list[Envelope]) -> list[Envelope]:
        """Hold messages until all log writes in flight are durable. Return them if there is no such write."""
        if not self._log_writes:
            return messages
        self._log_writes[-1].messages.extend(messages)
        return []

    def take_logged(self) -> LogWrite:
        """Remove and return the oldest log write, which has been reported durable."""
        self._durable_writes += 1
        return self._log_writes.popleft()

    def take_reports(self) -> Iterator[Logged | Flushed]:
        """Drain the reports, raising any exception among them."""
        while self._reports:
            for report in self._reports.popleft():
                if isinstance(report, Exception):
                    raise report
                yield report

    @property
    def has_awaited_reports(self) -> bool:
        """True if a queued report was not awaited when it arrived, but is now."""
        return self._has_unseen_reports and self.is_log_awaited and bool(self._reports)
