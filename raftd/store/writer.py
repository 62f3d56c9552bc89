"""The threads that write: one the log, two the tables (`raftd.store.applier`).

The *log thread* makes terms, votes and entries durable. While one sync is under way, jobs gather; the next
one takes them all (group commit).

Each database is written by one thread alone, from begin to commit, because an LMDB transaction must not
change threads (hazard 68). The first error ends all threads: `Fenced` for a storage error; anything else is a
mistake in this program, or an entry of a newer one. This module knows neither Raft nor Trio; the node hands
in a `done` that carries reports to its own thread.
"""

import queue
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Generic, TypeVar

from raftd.core.messages import Entry
from raftd.store.applier import Applier, TablesJob
from raftd.store.jobs import Logged, Report, WriteJob, take
from raftd.store.limits import FLUSH_DELAY_MS, MAX_QUEUED_JOBS
from raftd.store.reports import LogProgress, Reports
from raftd.store.store import Store
from raftd.store.tables.transaction import WriteTransaction

T = TypeVar("T")


class Writer(Generic[T]):
    """Invariants: for log and tables each, jobs run, and are reported, in the order of `submit`; after an
    error nothing more is reported, and nothing committed that was not under way."""

    def __init__(
        self,
        store: Store,
        apply: Callable[[WriteTransaction, Entry], T],
        done: Callable[[list[Report[T]]], None],
        *,
        background_step: Callable[[WriteTransaction], bool] = lambda _: False,
        flush_delay_ms: float = FLUSH_DELAY_MS,
    ) -> None:
        """Start the threads. `apply` is called on one of them; `done` on each, but never on two at a time.
        Both must not block. `background_step` is called on the thread of `apply` when there is time: it takes
        a step of what has been left to do later, and returns True if there is more."""
        self._store = store
        self._reports = Reports(done)
        self._log_jobs: queue.SimpleQueue[WriteJob | None] = queue.SimpleQueue()
        self._reports.end_threads.append(partial(self._log_jobs.put, None))
        self._log_progress = LogProgress(self._reports)
        self._applier = Applier(
            store, apply, self._reports, self._log_progress, flush_delay_ms / 1000, background_step
        )
        # Daemons, so that a sync that hangs for ever does not keep the process from ending (hazard 18).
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
            # Python tells the system from 3.14 on; `top -H` and `bench profile` tell the threads apart by it.
            with suppress(FileNotFoundError):  # of a system without /proc
                Path(f"/proc/self/task/{thread.native_id}/comm").write_text(thread.name)

    def submit(self, job: WriteJob) -> None:
        """Queue a job; never blocks. After an error it is dropped: the error has been reported."""
        if job.is_for_log:
            assert self._log_jobs.qsize() < MAX_QUEUED_JOBS, "the node outran its own bound"
            self._log_progress.submitted += 1
            self._log_jobs.put(job)
        if job.is_for_tables:
            self._applier.submit(TablesJob(job, self._log_progress.submitted))

    def close(self) -> None:
        """Finish and commit what was submitted, then end the threads. Blocks; idempotent."""
        self._log_jobs.put(None)
        self._applier.submit(None)
        for thread in self._threads:
            thread.join()

    def _run_log(self) -> None:
        try:
            goes_on = True
            while goes_on and not self._reports.has_failed:
                jobs: list[WriteJob] = []
                goes_on = take(self._log_jobs, jobs, self._store.log_commit_due)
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
