"""The flush thread: writes immutable memtables to LMDB, and syncs them.

Invariants:
- A flush stores the rows and the applied index atomically. After a crash, later entries are applied again.
- An entry is flushed only after this node's own log has it on disk.
- A flush that finds no space is retried, but only while the memtables have room for more entries.
"""

import queue
import time
from collections.abc import Callable
from functools import partial

from raftd.shared.bulk import yield_gil
from raftd.shared.log import get_logger
from raftd.shared.tasks.priority import LoopPriority
from raftd.store.errors import DiskFull
from raftd.store.jobs import Flushed, FlushJob
from raftd.store.limits import FLUSH_YIELD_S, FULL_DISK_RETRY_S
from raftd.store.reports import LogProgress, Reports
from raftd.store.store import Store

log = get_logger()


class Flusher:
    """Runs the queued flushes in order. `run` is the body of the flush thread."""

    def __init__(
        self, store: Store, reports: Reports, log_progress: LogProgress, priority: LoopPriority
    ) -> None:
        self._store = store
        self._reports = reports
        self._log_progress = log_progress
        self._priority = priority
        self._jobs: queue.SimpleQueue[tuple[FlushJob, int] | None] = queue.SimpleQueue()
        """At most two: the flush in progress, and the last one before a stop."""
        reports.end_threads.append(self.stop)

    def submit(self, job: FlushJob) -> None:
        # The flush must wait for all log jobs submitted so far. Until they are written, the log on disk may
        # still hold another leader's entries at the indexes that this flush covers.
        self._jobs.put((job, self._log_progress.submitted))

    def stop(self) -> None:
        """End the thread after the submitted jobs."""
        self._jobs.put(None)

    def run(self) -> None:
        try:
            while self._flush_next():
                pass
        except Exception as error:
            self._reports.fail(error)
        finally:
            self._store.abort()

    def _flush_next(self) -> bool:
        """Wait for a job and carry it out. Return False if the thread is to end."""
        queued = self._jobs.get()
        if queued is None:
            return False
        job, log_jobs = queued
        if not self._log_progress.wait(log_jobs):
            return False
        try:
            self._write(job, partial(self._end_step, job, time.monotonic() + FLUSH_YIELD_S))
        except DiskFull as full:
            log.warning("the disk is full: the latest data stays in memory and in the log", reason=full.text)
            self._retry_until_space(job)
        self._reports.report([Flushed(job.applied_index)])
        return True

    def _write(self, job: FlushJob, pause: Callable[[], None]) -> None:
        with self._store.storage_errors, self._store.scattered_reads():
            for changes in job.changes:
                self._store.write(changes, pause)
            if not self._reports.has_failed:
                self._store.flush(job.applied_index, job.entry_bytes, pause)

    def _end_step(self, job: FlushJob, deadline: float) -> None:
        job.steps += 1
        # A deadline of 0 has passed, so an urgent flush never waits for the event loop.
        self._priority.yield_until(0.0 if job.is_urgent else deadline)

    def _retry_until_space(self, job: FlushJob) -> None:
        """Retry a flush until it finds space. Raises `DiskFull` once no further entry can be applied without
        this flush, because a member that applies nothing must not keep running, least of all as the
        leader."""
        while True:
            is_last_attempt = job.blocks_applying.wait(FULL_DISK_RETRY_S)
            if self._reports.has_failed:
                return
            try:
                with self._store.storage_errors:
                    self._store.undo_flush()
                self._write(job, yield_gil)
                log.info("the disk has space again: the tables have been flushed")
                return
            except DiskFull:
                if is_last_attempt:
                    raise
