"""The writer threads: one for the log, and one for the tables (`raftd.store.flusher`).

The *log thread* makes terms, votes and entries durable. Jobs that arrive during one sync all share the next
one (group commit).

Each database is written by a single thread, because an LMDB transaction must not move between threads. The
first error stops all threads: `DiskFull` for a write that can neither find space nor wait for it, `Fenced`
for a storage error; anything else is a bug. This module knows neither Raft nor Trio: the node supplies
a `done` callback that carries reports to its own thread.
"""

import queue
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftd.shared.budgets import OPERATIONS
from raftd.shared.tasks.priority import LoopPriority
from raftd.store.flusher import Flusher
from raftd.store.jobs import FlushJob, Logged, Report, WriteJob
from raftd.store.limits import MAX_JOBS_PER_BATCH
from raftd.store.reports import LogProgress, Reports
from raftd.store.store import Store

QUEUED_LOG_JOBS_MAX: Final = OPERATIONS
"""Raft's limit on entries in flight keeps the queue far shorter."""


class Writer:
    """Owns the two threads. Log writes and flushes are each run and reported in submission order. After an
    error nothing more is reported, and no further LMDB commit starts."""

    def __init__(
        self, store: Store, done: Callable[[list[Report]], None], priority: LoopPriority | None = None
    ) -> None:
        """Start the threads. `done` is called on either of them, but never concurrently, and must not block.
        A flush that nobody waits for yields to the event loop of `priority`."""
        self._store = store
        self._reports = Reports(done)
        self._log_jobs: queue.SimpleQueue[WriteJob | None] = queue.SimpleQueue()
        self._reports.end_threads.append(partial(self._log_jobs.put, None))
        self._log_progress = LogProgress(self._reports)
        self._flusher = Flusher(store, self._reports, self._log_progress, priority or LoopPriority())
        # Daemon threads, so that a hung sync cannot keep the process from exiting.
        self._threads = [
            threading.Thread(target=run, name=name, daemon=True)
            for run, name in ((self._run_log, "store-log"), (self._flusher.run, "store-flush"))
        ]
        for thread in self._threads:
            thread.start()

    def submit(self, job: WriteJob) -> None:
        """Queue a log write without blocking. After an error has been reported, jobs are dropped."""
        assert self._log_jobs.qsize() < QUEUED_LOG_JOBS_MAX, "the node exceeded its limit of queued jobs"
        self._log_progress.submitted += 1
        self._log_jobs.put(job)

    def flush(self, job: FlushJob) -> None:
        """Queue a flush without blocking. The entries that it covers must have been submitted to the log."""
        self._flusher.submit(job)

    def close(self) -> None:
        """Finish all submitted jobs, then stop the threads. Blocks; idempotent."""
        self._log_jobs.put(None)
        self._flusher.stop()
        for thread in self._threads:
            thread.join()

    def _run_log(self) -> None:
        try:
            is_running = True
            while is_running and not self._reports.has_failed:
                jobs: list[WriteJob] = []
                is_running = _take(self._log_jobs, jobs, self._store.log_commit_due)
                if jobs:
                    self._write_log(jobs)
                self._store.maintain_log()
            if not self._reports.has_failed:
                self._store.commit_log()
        except Exception as error:
            self._reports.fail(error)
        finally:
            self._store.abort_log()

    def _write_log(self, jobs: Sequence[WriteJob]) -> None:
        self._store.write_log([(job.hard_state, job.entries) for job in jobs])
        self._reports.report([Logged(job) for job in jobs])
        self._log_progress.on_written(len(jobs))


def _take(jobs: queue.SimpleQueue[WriteJob | None], taken: list[WriteJob], until: float | None) -> bool:
    """Move a batch of queued jobs to `taken`, waiting for the first one no longer than `until`. Return False
    if the queue has been closed."""
    try:
        job = jobs.get(timeout=None if until is None else max(0.0, until - time.monotonic()))
        while job is not None:
            taken.append(job)
            if len(taken) == MAX_JOBS_PER_BATCH or not jobs.qsize():
                return True
            job = jobs.get_nowait()
    except queue.Empty:
        return True  # the time is up
    return False
