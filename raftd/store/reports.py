"""State shared by the writer threads: their channel to the node, and the progress of the log."""

import threading
from collections.abc import Callable

from raftd.store.jobs import Report


class Reports:
    """Delivers the reports of all threads to the node, one at a time. An error is the last report: nothing
    may be acknowledged after an error, because after a failed sync the next sync can falsely succeed."""

    def __init__(self, done: Callable[[list[Report]], None]) -> None:
        self._done = done
        self._reporting = threading.Lock()
        self.has_failed = False
        self.end_threads: list[Callable[[], None]] = []
        """Called after an error. Each callback wakes a thread so that it sees `has_failed`."""

    def report(self, reports: list[Report]) -> None:
        with self._reporting:
            if not self.has_failed:
                self._done(reports)

    def fail(self, error: Exception) -> None:
        """Report an error from the thread that hit it, and stop the other threads."""
        with self._reporting:
            if not self.has_failed:
                self.has_failed = True
                self._done([error])
        for end in self.end_threads:
            end()


class LogProgress:
    """Counts the log's jobs, so that the tables are never flushed ahead of the log."""

    def __init__(self, reports: Reports) -> None:
        self._reports = reports
        self.submitted = 0
        self._written = 0
        self._changed = threading.Condition()
        self._has_waiting_thread = False
        """True if a thread may be in `wait`."""
        reports.end_threads.append(self._wake)

    def on_written(self, jobs: int) -> None:
        """Record that this many more jobs are on disk."""
        self._written += jobs
        if self._has_waiting_thread:
            self._wake()

    def wait(self, jobs: int) -> bool:
        """Wait until this many jobs are on disk. Return False if a thread has failed."""
        with self._changed:
            # Set this before reading `_written`, which the log thread may be changing.
            self._has_waiting_thread = True
            self._changed.wait_for(lambda: self._reports.has_failed or self._written >= jobs)
            self._has_waiting_thread = False
        return not self._reports.has_failed

    def _wake(self) -> None:
        with self._changed:
            self._changed.notify_all()
