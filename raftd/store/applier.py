"""The apply pipeline: applies committed entries to memtables, and flushes these to LMDB in the background.

To *apply* an entry is to execute it on the in-memory tables; to *flush* is to write their changes to LMDB and
sync. As in an LSM tree, the two are decoupled:

    committed       apply thread                      flush thread
    entries  --->   memtables  --freeze-->  immutable memtables  --write, sync-->  data.mdb
                        |                                                             |
                  `AppliedEntries`                                                `Flushed`
                  (clients are answered)                                (read transactions see the rows)

Results are reported before the flush. A majority already has the entries in its logs, so a put waits for one
sync, not two. (The core ensures that a single node does not commit before its own log is synced.) A flush
starts when a reader needs it, when the memtables are full, or after a delay. Under heavy load, flushing
rarely means that a page touched by many puts is copied and written once. Under light load, small flushes keep
the tail latency low. Between entries, the apply thread also runs steps of background work, such as lazy
deletion. While nobody waits for them, both threads yield to the event loop.

Invariants:
- Entries are applied in log order, without gaps.
- A flush stores the rows and the applied index atomically. After a crash, later entries are applied again.
- An entry is flushed only after this node's own log has it on disk.
- At most one flush is in progress. If the memtables fill up meanwhile, the apply thread waits for it.
- A flush that finds no space is repeated, but only as long as the apply thread need not wait for it.
"""

import queue
import random
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Generic, TypeVar

from raftd.core.messages import Entry
from raftd.shared.budgets import OPERATIONS
from raftd.shared.log import get_logger
from raftd.shared.tasks.priority import LoopPriority
from raftd.store.errors import DiskFull
from raftd.store.jobs import AppliedEntries, Flushed, Report, WriteJob, take
from raftd.store.limits import (
    APPLY_PAUSE_MS,
    APPLY_YIELD_S,
    BACKGROUND_FLUSH_ROWS,
    BACKGROUND_FLUSH_ROWS_WITHOUT_READERS,
    BACKGROUND_STEP_INTERVAL_S,
    EARLY_WRITE_ROWS,
    FLUSH_MIN_DELAY_FRACTION,
    FLUSH_YIELD_S,
    FULL_DISK_RETRY_S,
    LIGHT_FLUSH_AFTER_S,
    LIGHT_FLUSH_BYTES,
    LIGHT_FLUSH_ROWS,
    MAX_JOBS_PER_BATCH,
    MAX_UNFLUSHED_ROWS,
    MIN_UNFLUSHED_BYTES,
    UNFLUSHED_DISK_DIVISOR,
)
from raftd.store.reports import LogProgress, Reports
from raftd.store.store import Store
from raftd.store.tables.immutable_memtable import TableChanges
from raftd.store.tables.transaction import WriteTransaction

log = get_logger()

T = TypeVar("T")
QUEUED_APPLY_JOBS_MAX: Final = OPERATIONS
"""The node's limits on entries and reads keep the queue far shorter."""


@dataclass(slots=True)
class TablesJob:
    """A job for the apply thread. `log_jobs_before` counts the log jobs submitted up to and including this
    one. Until those are written, the log on disk may still hold another leader's entries at the same
    indexes."""

    work: WriteJob
    log_jobs_before: int


@dataclass(frozen=True, slots=True)
class _Flush:
    """One flush: all changes handed to the flush thread since the previous one."""

    changes: Sequence[TableChanges]
    applied_index: int
    log_jobs_before: int
    ended: threading.Event = field(default_factory=threading.Event)
    """Set when the flush has finished, or the writer has failed."""
    is_awaited: threading.Event = field(default_factory=threading.Event)
    """Set if the apply thread wants to be woken when the flush ends."""


class Applier(Generic[T]):
    """The state of the apply thread (`run`) and of the flush thread (`run_flushes`)."""

    def __init__(
        self,
        store: Store,
        apply: Callable[[WriteTransaction, Entry], T],
        reports: Reports[T],
        log_progress: LogProgress,
        flush_delay_s: float,
        background_step: Callable[[WriteTransaction], bool],
        priority: LoopPriority,
    ) -> None:
        """`background_step` runs one step of the work that `apply` has deferred, and returns True if more
        remains."""
        self._reports = reports
        reports.end_threads.append(partial(self.submit, None))
        self._log_progress = log_progress
        self._store = store
        self._apply = apply
        self._flush_delay_s = flush_delay_s
        self._background_step = background_step
        self._priority = priority
        self._apply_yields_until = self._flush_yields_until = 0.0
        """Until when each thread yields to the event loop (monotonic clock); 0 if somebody waits for it."""
        self._has_background_work = True
        """Starts as True, because the previous process may have left work unfinished."""
        self._step_rows = 0
        """The number of unflushed rows changed by background steps."""
        self._next_step_at = 0.0
        """When the next background step runs even if entries are waiting (monotonic clock)."""
        self._jobs: queue.SimpleQueue[TablesJob | None] = queue.SimpleQueue()
        self._awaited = threading.Event()
        """Set if a queued job is not deferred."""
        self._transaction = store.begin_write()
        self._parts: list[TableChanges] = []
        """Changes frozen while applying the current entry, oldest first."""
        self._transaction.hand_over = self._parts.append
        self._applied_index = store.state.applied_index
        self._log_jobs_before = 0
        self._flush_queue: queue.SimpleQueue[TableChanges | _Flush | None] = queue.SimpleQueue()
        """The flush thread's queue. Bounded by MAX_UNFLUSHED_ROWS, which is checked between jobs."""
        self._flush: _Flush | None = None
        """The flush in progress."""
        self._is_blocked = threading.Event()
        """Set while the apply thread waits for the flush in progress, and once it has ended."""
        # Applied changes that belong to the next flush:
        self._handed_over: list[TableChanges] = []
        self._unflushed_bytes = self._unflushed_rows = 0
        disk_share = max(store.space().disk_bytes // UNFLUSHED_DISK_DIVISOR, MIN_UNFLUSHED_BYTES)
        self._max_unflushed_bytes = min(disk_share, store.max_unflushed_bytes)
        self._flush_due: float | None = None
        """When the next flush is due (monotonic clock); None if there is nothing to flush."""
        self._unflushed_since = 0.0
        self._is_flush_requested = False
        self._has_readers = False
        """True if the last flush was requested by a reader."""

    def submit(self, job: TablesJob | None) -> None:
        """Queue a job; None shuts the threads down."""
        assert job is None or self._jobs.qsize() < QUEUED_APPLY_JOBS_MAX, (
            "the node exceeded its limit of queued jobs"
        )
        self._jobs.put(job)
        if job is None or not job.work.deferred:
            self._awaited.set()

    # The apply thread.

    def run(self) -> None:
        try:
            is_running = True
            while is_running and not self._reports.has_failed:
                jobs: list[TablesJob] = []
                is_running = self._take(jobs)
                self._execute(jobs)
                if self._is_step_due(bool(jobs)):
                    self._run_step()
                self._maybe_flush()
            self._final_flush()
        except Exception as error:
            self._reports.fail(error)
        finally:
            self._is_blocked.set()
            self._flush_queue.put(None)
            self._transaction.close()

    def _take(self, jobs: list[TablesJob]) -> bool:
        """Dequeue jobs, like `take`. If all of them are deferred, pause briefly to build a larger batch,
        which also leaves the CPU to the thread that answers clients."""
        is_running = take(self._jobs, jobs, self._wakes_at())
        may_wait = 0 < len(jobs) < MAX_JOBS_PER_BATCH and all(job.work.deferred for job in jobs)
        if is_running and may_wait:
            self._awaited.wait(APPLY_PAUSE_MS / 1000)
            self._awaited.clear()
            is_running = take(self._jobs, jobs, 0.0)
            may_wait = all(job.work.deferred for job in jobs)
        else:
            self._awaited.clear()
        self._apply_yields_until = time.monotonic() + APPLY_YIELD_S if may_wait else 0.0
        return is_running

    def _execute(self, jobs: Sequence[TablesJob]) -> None:
        reports: list[Report[T]] = []
        with self._store.storage_errors:
            for job in jobs:
                if job.work.committed:
                    reports.append(AppliedEntries(tuple(map(self._execute_entry, job.work.committed))))
                    self._log_jobs_before = job.log_jobs_before
                self._is_flush_requested |= job.work.flush_now
        if reports:
            self._reports.report(reports)
            self._schedule_flush()
        with self._store.storage_errors:
            for job in jobs:
                if job.work.read is not None:
                    job.work.read(self._transaction)
                    self._hand_over_parts()
                    self._transaction.trim_read_cache()

    def _is_step_due(self, is_busy: bool) -> bool:
        """Prefer entries, but do not starve background work; an entry that was just applied may have started
        some."""
        if is_busy and self._has_background_work and time.monotonic() < self._next_step_at:
            return False
        return self._may_take_step or (is_busy and not self._has_background_work)

    @property
    def _may_take_step(self) -> bool:
        """True if there is background work and it need not wait for a flush."""
        return self._has_background_work and self._flush is None and not self._steps_need_flush

    @property
    def _steps_need_flush(self) -> bool:
        """True if background steps have changed enough rows to be flushed. With more, a read that waits for
        the flush would take too long."""
        return self._step_rows >= (
            BACKGROUND_FLUSH_ROWS if self._has_readers else BACKGROUND_FLUSH_ROWS_WITHOUT_READERS
        )

    def _run_step(self) -> None:
        with self._store.storage_errors:
            self._transaction.begin_entry()
            before = self._transaction.changes
            self._has_background_work = self._background_step(self._transaction)
            self._step_rows += self._transaction.changes - before
            self._next_step_at = time.monotonic() + BACKGROUND_STEP_INTERVAL_S
            self._hand_over_parts()
        if self._transaction.changes:
            self._schedule_flush()

    def _schedule_flush(self) -> None:
        if self._flush_due is None:
            delay_s = self._flush_delay_s * random.uniform(FLUSH_MIN_DELAY_FRACTION, 1)
            self._unflushed_since = time.monotonic()
            self._flush_due = self._unflushed_since + delay_s

    def _execute_entry(self, entry: Entry) -> tuple[Entry, T]:
        assert entry.index == self._applied_index + 1, (entry.index, self._applied_index)
        if not self._awaited.is_set():
            self._priority.yield_until(self._apply_yields_until)
        self._transaction.begin_entry()
        result = self._apply(self._transaction, entry)
        self._hand_over_parts()
        self._applied_index = entry.index
        self._unflushed_bytes += len(entry.payload)
        if (
            self._has_readers
            and self._transaction.changes >= EARLY_WRITE_ROWS
            and (many := self._transaction.freeze(EARLY_WRITE_ROWS))
        ):
            self._hand_over(many)
        return entry, result

    def _hand_over_parts(self) -> None:
        """Hand the changes frozen during an entry to the flush thread. This waits until the entry is applied,
        because both threads need the GIL and a client is waiting for the result."""
        for part in self._parts:
            self._hand_over(part)
        self._parts.clear()

    def _hand_over(self, changes: TableChanges) -> None:
        self._unflushed_rows += sum(len(rows.inserted) + len(rows.changed) for rows in changes.values())
        self._handed_over.append(changes)
        self._flush_queue.put(changes)

    def _maybe_flush(self) -> None:
        if self._is_flush_urgent():
            self._flush_yields_until = 0.0
        if self._flush is not None and (self._are_memtables_full() or self._flush.ended.is_set()):
            self._await_flush(self._flush)
        if self._flush is None and self._is_flush_due():
            self._begin_flush()
        elif self._flush_due is None:
            self._is_flush_requested = False  # the requested rows are flushed, or are being flushed

    def _wakes_at(self) -> float | None:
        """Return when to wake up (monotonic clock), or None to sleep until a job arrives or the flush
        ends."""
        if self._may_take_step:
            return 0.0
        if self._flush is None or not (self._has_background_work or self._is_flush_due()):
            return self._flush_due
        self._flush.is_awaited.set()
        return 0.0 if self._flush.ended.is_set() else None

    def _are_memtables_full(self) -> bool:
        return (
            self._unflushed_bytes >= self._max_unflushed_bytes
            or self._unflushed_rows + self._transaction.changes >= MAX_UNFLUSHED_ROWS
        )

    def _is_flush_due(self) -> bool:
        return self._flush_due is not None and (
            self._is_flush_urgent() or self._is_light_flush_due() or time.monotonic() >= self._flush_due
        )

    def _is_flush_urgent(self) -> bool:
        """True if a reader or the apply thread is waiting for a flush."""
        return self._is_flush_requested or self._are_memtables_full() or self._steps_need_flush

    def _is_light_flush_due(self) -> bool:
        """True if the load is light, and enough for a small flush has accumulated."""
        rows = self._unflushed_rows + self._transaction.changes
        small_flushes = max(self._unflushed_bytes // LIGHT_FLUSH_BYTES, rows // LIGHT_FLUSH_ROWS)
        return small_flushes == 1 and time.monotonic() - self._unflushed_since >= LIGHT_FLUSH_AFTER_S

    def _begin_flush(self) -> None:
        self._flush_yields_until = 0.0 if self._is_flush_urgent() else time.monotonic() + FLUSH_YIELD_S
        self._hand_over(self._transaction.freeze())
        self._flush = _Flush(self._handed_over, self._applied_index, self._log_jobs_before)
        if self._unflushed_rows >= EARLY_WRITE_ROWS:
            self._flush.is_awaited.set()  # free these rows soon, even if no job arrives
        self._flush_queue.put(self._flush)
        self._handed_over = []
        self._unflushed_bytes = self._unflushed_rows = self._step_rows = 0
        self._flush_due = None
        self._has_readers, self._is_flush_requested = self._is_flush_requested, False

    def _await_flush(self, flush: _Flush) -> None:
        """Wait for a flush to end, and drop its rows from the memtables."""
        self._is_blocked.set()
        flush.ended.wait()
        self._is_blocked.clear()
        if not self._reports.has_failed:
            with self._store.storage_errors:
                self._transaction.mark_flushed(flush.changes)
            self._flush = None

    def _final_flush(self) -> None:
        if self._flush is not None:
            self._await_flush(self._flush)
        if self._flush_due is not None and not self._reports.has_failed:
            self._begin_flush()

    # The flush thread.

    def run_flushes(self) -> None:
        while (work := self._flush_queue.get()) is not None:
            try:
                if isinstance(work, _Flush):
                    self._finish(work)
                elif not self._reports.has_failed:
                    with self._store.storage_errors:
                        self._store.write(work, self._yield_in_flush)
            except Exception as error:
                self._reports.fail(error)
            if isinstance(work, _Flush):
                work.ended.set()
                if work.is_awaited.is_set():
                    self.submit(_WAKE_UP)
            del work  # free its rows before blocking on the queue
        self._store.abort()

    def _yield_in_flush(self) -> None:
        self._priority.yield_until(self._flush_yields_until)

    def _finish(self, flush: _Flush) -> None:
        if not self._log_progress.wait(flush.log_jobs_before):
            return
        try:
            with self._store.storage_errors:
                self._store.flush(flush.applied_index)
        except DiskFull as full:
            log.warning("the disk is full: the latest data stays in memory and in the log", reason=full.text)
            self._repeat(flush)
        self._reports.report([Flushed(flush.applied_index)])

    def _repeat(self, flush: _Flush) -> None:
        """Repeat a flush until it finds space. Raises `DiskFull` once the apply thread cannot go on without
        it: a member that applies nothing must not stay, least of all as the leader."""
        while True:
            is_last = self._is_blocked.wait(FULL_DISK_RETRY_S)
            if self._reports.has_failed:
                return
            try:
                with self._store.storage_errors:
                    self._store.undo_flush()
                    for changes in flush.changes:
                        self._store.write(changes)
                    self._store.flush(flush.applied_index)
                log.info("the disk has space again: the tables are flushed")
                return
            except DiskFull:
                if is_last:
                    raise


_WAKE_UP = TablesJob(WriteJob(), 0)
"""An empty job that wakes the apply thread when a flush has ended."""
