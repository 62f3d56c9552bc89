"""The two threads behind the tables: one applies entries, the other commits their changes.

The *apply thread* executes committed entries on the tables in memory and reports their results at once: a
majority has those entries on disk, so a put waits for one sync and not for two. (That a single node does not
commit before its own sync, hazard 32, is the core's duty.) The changes go to the *commit thread*, which gives
them to LMDB and commits when somebody wants to read them, else now and then: a page that many puts touch is
copied and written once, and after a crash the log tells what to apply again. Nothing is committed before the
log has all of it on disk.
"""

import queue
import random
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, TypeVar

from raftd.core.messages import Entry
from raftd.store.jobs import AppliedEntries, Flushed, Report, WriteJob, take
from raftd.store.limits import (
    APPLY_PAUSE_MS,
    BACKGROUND_FLUSH_ROWS,
    BACKGROUND_FLUSH_ROWS_WITHOUT_READERS,
    BACKGROUND_STEP_INTERVAL_S,
    EARLY_WRITE_ROWS,
    FLUSH_MIN_DELAY_FRACTION,
    MAX_JOBS_PER_BATCH,
    MAX_QUEUED_JOBS,
    MAX_UNFLUSHED_BYTES,
    MAX_UNFLUSHED_ROWS,
    MIN_UNFLUSHED_BYTES,
    UNFLUSHED_DISK_DIVISOR,
)
from raftd.store.reports import LogProgress, Reports
from raftd.store.store import Store
from raftd.store.tables.immutable_memtable import TableChanges
from raftd.store.tables.transaction import WriteTransaction

T = TypeVar("T")


@dataclass(slots=True)
class TablesJob:
    """`log_jobs_before` is the number of the log's jobs that were submitted before or with this one. Once
    they are written, the log on disk has these entries; before that it may have other entries in their place,
    which another leader wrote."""

    work: WriteJob
    log_jobs_before: int


@dataclass(frozen=True, slots=True)
class _Commit:
    """All changes that were handed over since the commit before."""

    changes: Sequence[TableChanges]
    applied_index: int
    log_jobs_before: int
    ended: threading.Event = field(default_factory=threading.Event)
    """Set when the commit is done, or the writer has failed."""
    is_awaited: threading.Event = field(default_factory=threading.Event)
    """Set if the apply thread is to be woken at the end of the commit."""


class Applier(Generic[T]):
    """Invariant: at most one commit is under way."""

    def __init__(
        self,
        store: Store,
        apply: Callable[[WriteTransaction, Entry], T],
        reports: Reports[T],
        log_progress: LogProgress,
        commit_delay_s: float,
        background_step: Callable[[WriteTransaction], bool],
    ) -> None:
        """`background_step` takes a step of what `apply` has left to do later. It returns True if there is
        more."""
        self._reports = reports
        reports.end_threads.append(partial(self.submit, None))
        self._log_progress = log_progress
        self._store = store
        self._apply = apply
        self._commit_delay_s = commit_delay_s
        self._background_step = background_step
        self._is_unfinished = True
        """True if something is left to do; an earlier run may have left it."""
        self._step_rows = 0
        """Uncommitted rows that were changed by that."""
        self._next_step_at = 0.0
        """When a step is taken although entries wait, on the monotonic clock."""
        self._jobs: queue.SimpleQueue[TablesJob | None] = queue.SimpleQueue()
        self._awaited = threading.Event()
        """Set if somebody waits for one of the jobs."""
        self._transaction = store.begin_write()
        self._parts: list[TableChanges] = []
        """Changes of the entry that is being applied, oldest first."""
        self._transaction.hand_over = self._parts.append
        self._applied_index = store.state.applied_index
        self._log_jobs_before = 0
        self._for_lmdb: queue.SimpleQueue[TableChanges | _Commit | None] = queue.SimpleQueue()
        """Bounded like the uncommitted rows, by MAX_UNFLUSHED_ROWS, which is checked between two jobs."""
        self._commit: _Commit | None = None
        """The commit that is under way."""
        # Changes that are applied and not part of it:
        self._handed_over: list[TableChanges] = []
        self._uncommitted_bytes = self._uncommitted_rows = 0
        of_disk = max(store.space().disk_bytes // UNFLUSHED_DISK_DIVISOR, MIN_UNFLUSHED_BYTES)
        self._max_uncommitted_bytes = min(of_disk, MAX_UNFLUSHED_BYTES)
        self._commit_due: float | None = None
        """A time of the monotonic clock; None while there is nothing to commit."""
        self._is_commit_wanted = False
        self._has_readers = False
        """True if the last commit was asked for."""

    def submit(self, job: TablesJob | None) -> None:
        """Queue a job; None means that nothing more will come."""
        assert job is None or self._jobs.qsize() < MAX_QUEUED_JOBS, "the node outran its own bound"
        self._jobs.put(job)
        if job is None or not job.work.deferred:
            self._awaited.set()

    # The apply thread.

    def run(self) -> None:
        try:
            goes_on = True
            while goes_on and not self._reports.has_failed:
                jobs: list[TablesJob] = []
                goes_on = self._take(jobs)
                self._execute(jobs)
                if self._is_step_due(bool(jobs)):
                    self._continue()
                self._care_for_commits()
            self._commit_rest()
        except Exception as error:
            self._reports.fail(error)
        finally:
            self._for_lmdb.put(None)
            self._transaction.close()

    def _take(self, jobs: list[TablesJob]) -> bool:
        """Take jobs as `take` does. If nobody waits for them, more may gather first, and whoever answers the
        clients has the processor for itself."""
        goes_on = take(self._jobs, jobs, self._wakes_at())
        may_wait = jobs and len(jobs) < MAX_JOBS_PER_BATCH and all(job.work.deferred for job in jobs)
        if goes_on and may_wait:
            self._awaited.wait(APPLY_PAUSE_MS / 1000)
            self._awaited.clear()
            return take(self._jobs, jobs, 0.0)
        self._awaited.clear()
        return goes_on

    def _execute(self, jobs: Sequence[TablesJob]) -> None:
        reports: list[Report[T]] = []
        with self._store.storage_errors:
            for job in jobs:
                if job.work.committed:
                    reports.append(AppliedEntries(tuple(map(self._execute_entry, job.work.committed))))
                    self._log_jobs_before = job.log_jobs_before
                self._is_commit_wanted |= job.work.flush_now
        if reports:
            self._reports.report(reports)
            self._set_commit_due()
        with self._store.storage_errors:
            for job in jobs:
                if job.work.read is not None:
                    job.work.read(self._transaction)
                    self._hand_over_parts()
                    self._transaction.trim_read_cache()

    def _is_step_due(self, is_busy: bool) -> bool:
        """Entries come first, but something is done in any case. An entry that was just applied may be the
        one that has left something."""
        if is_busy and self._is_unfinished and time.monotonic() < self._next_step_at:
            return False
        return self._may_take_step or (is_busy and not self._is_unfinished)

    @property
    def _may_take_step(self) -> bool:
        """True if something is left to do and need not wait for a commit."""
        return self._is_unfinished and self._commit is None and not self._has_taken_steps

    @property
    def _has_taken_steps(self) -> bool:
        """True if what was left to do has changed so much that it is to be committed: a read, which waits for
        a commit too, would take long."""
        return self._step_rows >= (
            BACKGROUND_FLUSH_ROWS if self._has_readers else BACKGROUND_FLUSH_ROWS_WITHOUT_READERS
        )

    def _continue(self) -> None:
        with self._store.storage_errors:
            self._transaction.begin_entry()
            before = self._transaction.changes
            self._is_unfinished = self._background_step(self._transaction)
            self._step_rows += self._transaction.changes - before
            self._next_step_at = time.monotonic() + BACKGROUND_STEP_INTERVAL_S
            self._hand_over_parts()
        if self._transaction.changes:
            self._set_commit_due()

    def _set_commit_due(self) -> None:
        if self._commit_due is None:
            delay_s = self._commit_delay_s * random.uniform(FLUSH_MIN_DELAY_FRACTION, 1)
            self._commit_due = time.monotonic() + delay_s

    def _execute_entry(self, entry: Entry) -> tuple[Entry, T]:
        assert entry.index == self._applied_index + 1, (entry.index, self._applied_index)
        self._transaction.begin_entry()
        result = self._apply(self._transaction, entry)
        self._hand_over_parts()
        self._applied_index = entry.index
        self._uncommitted_bytes += len(entry.payload)
        if (
            self._has_readers
            and self._transaction.changes >= EARLY_WRITE_ROWS
            and (many := self._transaction.freeze(EARLY_WRITE_ROWS))
        ):
            self._hand_over(many)
        return entry, result

    def _hand_over_parts(self) -> None:
        """Hand over the parts of an entry that has been applied. Not earlier: both threads need the GIL, and
        a client waits for the result."""
        for part in self._parts:
            self._hand_over(part)
        self._parts.clear()

    def _hand_over(self, changes: TableChanges) -> None:
        self._uncommitted_rows += sum(len(rows.inserted) + len(rows.changed) for rows in changes.values())
        self._handed_over.append(changes)
        self._for_lmdb.put(changes)

    def _care_for_commits(self) -> None:
        if self._commit is not None and (self._has_too_much() or self._commit.ended.is_set()):
            self._take_up_commit(self._commit)
        if self._commit is None and self._is_commit_due():
            self._begin_commit()
        elif self._commit_due is None:
            self._is_commit_wanted = False  # what was asked for is being committed, or has been

    def _wakes_at(self) -> float | None:
        """Return when to wake, on the monotonic clock; None: only for a job, or at the end of the commit
        under way."""
        if self._may_take_step:
            return 0.0
        if self._commit is None or not (self._is_unfinished or self._is_commit_due()):
            return self._commit_due
        self._commit.is_awaited.set()
        return 0.0 if self._commit.ended.is_set() else None

    def _has_too_much(self) -> bool:
        return (
            self._uncommitted_bytes >= self._max_uncommitted_bytes
            or self._uncommitted_rows + self._transaction.changes >= MAX_UNFLUSHED_ROWS
        )

    def _is_commit_due(self) -> bool:
        return self._commit_due is not None and (
            self._is_commit_wanted
            or self._has_too_much()
            or self._has_taken_steps
            or time.monotonic() >= self._commit_due
        )

    def _begin_commit(self) -> None:
        self._hand_over(self._transaction.freeze())
        self._commit = _Commit(self._handed_over, self._applied_index, self._log_jobs_before)
        if self._uncommitted_rows >= EARLY_WRITE_ROWS:
            self._commit.is_awaited.set()  # the next job may be far off, and these rows take memory
        self._for_lmdb.put(self._commit)
        self._handed_over = []
        self._uncommitted_bytes = self._uncommitted_rows = self._step_rows = 0
        self._commit_due = None
        self._has_readers, self._is_commit_wanted = self._is_commit_wanted, False

    def _take_up_commit(self, commit: _Commit) -> None:
        """Take up the end of a commit, waiting for it if necessary."""
        commit.ended.wait()
        if not self._reports.has_failed:
            with self._store.storage_errors:
                self._transaction.mark_flushed(commit.changes)
            self._commit = None

    def _commit_rest(self) -> None:
        if self._commit is not None:
            self._take_up_commit(self._commit)
        if self._commit_due is not None and not self._reports.has_failed:
            self._begin_commit()

    # The commit thread.

    def run_flushes(self) -> None:
        while (work := self._for_lmdb.get()) is not None:
            try:
                if isinstance(work, _Commit):
                    self._finish(work)
                elif not self._reports.has_failed:
                    with self._store.storage_errors:
                        self._store.write(work)
            except Exception as error:
                self._reports.fail(error)
            if isinstance(work, _Commit):
                work.ended.set()
                if work.is_awaited.is_set():
                    self.submit(_LOOK_UP)
            del work  # its rows take memory while this thread waits
        self._store.abort()

    def _finish(self, commit: _Commit) -> None:
        if self._log_progress.wait(commit.log_jobs_before):
            with self._store.storage_errors:
                self._store.flush(commit.applied_index)
            self._reports.report([Flushed(commit.applied_index)])


_LOOK_UP = TablesJob(WriteJob(), 0)
"""Makes the apply thread see that a commit has ended."""
