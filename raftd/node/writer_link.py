"""The node's link to the threads that write: jobs go out, reports come back to the Trio thread."""

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Protocol

import trio

from raftd import config
from raftd.core.messages import Entry, Envelope
from raftd.kv.schema.log_entry import Applied
from raftd.store import AppliedEntries, Flushed, Logged, Store, WriteJob, Writer, WriteTransaction

Report = Logged | AppliedEntries[Applied] | Flushed | Exception
Apply = Callable[[WriteTransaction, Entry], Applied]


class NodeWriter(Protocol):
    """The seam at which tests put a writer without threads."""

    def submit(self, job: WriteJob) -> None:
        """Queue a job; never waits."""

    async def close(self) -> bool:
        """End after what was submitted. False if that takes too long: a sync hangs, and the data directory
        must not be closed under it."""


StartWriter = Callable[[Apply, Callable[[list[Report]], None]], NodeWriter]
"""Given how to apply an entry and where to report; reports may come from any thread."""


class WriterThread:
    """`raftd.store.Writer`, to be closed from Trio."""

    def __init__(
        self,
        store: Store,
        apply: Apply,
        done: Callable[[list[Report]], None],
        go_on: Callable[[WriteTransaction], bool] = lambda _: False,
    ) -> None:
        """The arguments are those of `Writer`."""
        self._writer = Writer(store, apply, done, background_step=go_on)
        self.submit = self._writer.submit

    async def close(self) -> bool:
        with trio.move_on_after(config.WRITER_CLOSE_S) as closing:
            await trio.to_thread.run_sync(self._writer.close, abandon_on_cancel=True)
        return not closing.cancelled_caught


@dataclass(slots=True)
class LogWrite:
    """A write of the log that is under way, and the messages that may leave only after it."""

    last_index: int
    last_term: int
    messages: list[Envelope]


class WriterLink:
    """`turn` is called on the Trio thread when a report has come that somebody waits for. Waking that thread
    costs more than a small turn, so other reports are left for the next turn, whatever causes it.

    Invariant: `_log_writes` holds, in order, the writes of the log that have not been reported durable.
    """

    def __init__(self, start: StartWriter, turn: Callable[[], None]) -> None:
        self._start = start
        self._turn = turn
        self._writer: NodeWriter | None = None
        self._log_writes: deque[LogWrite] = deque()
        self._log_reports: deque[list[Report]] = deque()
        self._table_reports: deque[list[Report]] = deque()
        self._has_left_reports = False
        """True if there may be reports that have not caused a turn."""
        self.awaits_results = True
        """True if somebody waits for what is being applied."""
        self.awaits_log = True
        """True if somebody waits for what is being written to the log."""
        self.hangs = False
        """True if a sync did not end in time when the writer was closed."""

    @property
    def is_started(self) -> bool:
        return self._writer is not None

    def start(self, apply: Apply) -> None:
        token = trio.lowlevel.current_trio_token()

        def done(reports: list[Report]) -> None:
            """Take reports, on a thread of the writer."""
            is_of_log = isinstance(reports[0], Logged)
            (self._log_reports if is_of_log else self._table_reports).append(reports)
            # Before the look at what is awaited, which a turn may be changing on the Trio thread: at worst
            # that turn asks for another one.
            self._has_left_reports = True
            if self._is_awaited(reports):
                self._has_left_reports = False
                with contextlib.suppress(trio.RunFinishedError):
                    token.run_sync_soon(self._turn)

        self._writer = self._start(apply, done)

    async def close(self) -> None:
        assert self._writer is not None, "only a writer that has been started can be closed"
        self.hangs = not await self._writer.close()

    def submit(self, job: WriteJob) -> None:
        assert self._writer is not None, "the writer starts before the first turn"
        self._writer.submit(job)

    def write_log(self, job: WriteJob, messages: list[Envelope]) -> None:
        """Submit a job for the log; `messages` may leave once it is durable."""
        last = job.entries[-1] if job.entries else None
        self._log_writes.append(LogWrite(last.index if last else 0, last.term if last else 0, messages))
        self.submit(job)

    def hold(self, messages: list[Envelope]) -> list[Envelope]:
        """Keep messages back until all writes of the log that are under way are durable. Return those that
        may leave now, because there is none."""
        if not self._log_writes:
            return messages
        self._log_writes[-1].messages.extend(messages)
        return []

    def logged(self) -> LogWrite:
        """Return the oldest write of the log, which has been reported durable."""
        return self._log_writes.popleft()

    def log_reports(self) -> Iterator[Report]:
        return _taken(self._log_reports)

    def table_reports(self) -> Iterator[Report]:
        return _taken(self._table_reports)

    @property
    def has_awaited_reports(self) -> bool:
        """True if a report has come that nobody waited for when it came, but somebody does now."""
        return self._has_left_reports and any(
            map(self._is_awaited, (*self._log_reports, *self._table_reports))
        )

    def _is_awaited(self, reports: list[Report]) -> bool:
        """Called on the Trio thread and on those of the writer."""
        match reports[-1]:
            case AppliedEntries() | Flushed():
                return self.awaits_results
            case Logged():
                return self.awaits_log
            case _:
                return True


def _taken(queue: deque[list[Report]]) -> Iterator[Report]:
    """Yield the reports, taking them from the queue; an exception among them is raised."""
    while queue:
        for report in queue.popleft():
            if isinstance(report, Exception):
                raise report
            yield report
