"""The writer threads: one for the log, and two for the tables (`raftd.store.applier`).

The *log thread* makes terms, votes and entries durable. Jobs that arrive during one sync all share the next
one (group commit).

Each database is written by a single thread, because an LMDB transaction must not move between threads. The
first error stops all threads: `DiskFull` for a write that can neither find space nor wait for it, `Fenced`
for a storage error; anything else is a bug, or an entry written by a newer release. This module knows neither
Raft nor Trio: the node supplies a `done` callback that carries reports to its own thread.
"""

import queue
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Generic, TypeVar

from raftd.core.messages import Entry
from raftd.shared.budgets import OPERATIONS
from raftd.shared.tasks.priority import LoopPriority
from raftd.store.applier import Applier, TablesJob
from raftd.store.jobs import Logged, Report, WriteJob, take
from raftd.store.limits import FLUSH_DELAY_MS
from raftd.store.reports import LogProgress, Reports
from raftd.store.store import Store
from raftd.store.tables.transaction import WriteTransaction

T = TypeVar("T")
QUEUED_LOG_JOBS_MAX: Final = OPERATIONS
"""Raft's limit on entries in flight keeps the queue far shorter."""


class Writer(Generic[T]):
    """Runs `WriteJob`s. Log jobs and table jobs are each run and reported in submission order. After an error
    nothing more is reported, and no further LMDB commit starts."""

    def __init__(
        self,
        store: Store,
        apply: Callable[[WriteTransaction, Entry], T],
        done: Callable[[list[Report[T]]], None],
        *,
        background_step: Callable[[WriteTransaction], bool] = lambda _: False,
        flush_delay_ms: float = FLUSH_DELAY_MS,
        priority: LoopPriority | None = None,
    ) -> None:
        """Start the threads. `apply` is called on the apply thread, and `done` on any of them, but never
        concurrently; neither may block. `background_step` is called on the apply thread between entries: it
        runs one step of deferred work, and returns True if more remains. Work that nobody waits for yields to
        the event loop of `priority`."""
        self._store = store
        self._reports = Reports(done)
        self._log_jobs: queue.SimpleQueue[WriteJob | None] = queue.SimpleQueue()
        self._reports.end_threads.append(partial(self._log_jobs.put, None))
        self._log_progress = LogProgress(self._reports)
        self._applier = Applier(
            store,
            apply,
            self._reports,
            self._log_progress,
            flush_delay_ms / 1000,
            background_step,
            priority or LoopPriority(),
        )
        # Daemon threads, so that a hung sync cannot keep the process from exiting.
        self._threads = [
            threading.Thread(target=run, name=name, daemon=True)
            for run, name in (
                (self._run_log, "store-log"),
                (self._applier.run, "store-apply"),
                (self._applier.run_flushes, "store-flush"),
            )
        ]
        for thread in self._threads:
            thread.start()
            # Name the thread for `top -H` and `bench profile`. Python does this itself from 3.14 on.
            with suppress(FileNotFoundError):  # no /proc on this system
                Path(f"/proc/self/task/{thread.native_id}/comm").write_text(thread.name)

    def submit(self, job: WriteJob) -> None:
        """Queue a job without blocking. After an error has been reported, jobs are dropped."""
        if job.is_for_log:
            assert self._log_jobs.qsize() < QUEUED_LOG_JOBS_MAX, "the node exceeded its limit of queued jobs"
            self._log_progress.submitted += 1
            self._log_jobs.put(job)
        if job.is_for_tables:
            self._applier.submit(TablesJob(job, self._log_progress.submitted))

    def close(self) -> None:
        """Finish and flush all submitted jobs, then stop the threads. Blocks; idempotent."""
        self._log_jobs.put(None)
        self._applier.submit(None)
        for thread in self._threads:
            thread.join()

    def _run_log(self) -> None:
        try:
            is_running = True
            while is_running and not self._reports.has_failed:
                jobs: list[WriteJob] = []
                is_running = take(self._log_jobs, jobs, self._store.log_commit_due)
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
        self._log_progress.written(len(jobs))
