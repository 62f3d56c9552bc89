"""Objects that the threads which write share: their reports to the node, and the progress of the log."""

import threading
from collections.abc import Callable
from typing import Generic, TypeVar

from raftd.store.jobs import Report

T = TypeVar("T")


class Reports(Generic[T]):
    """Hands the reports of all threads to the node, one after the other. The first error is the last report:
    after a storage error nothing may be acknowledged (hazard 61)."""

    def __init__(self, done: Callable[[list[Report[T]]], None]) -> None:
        self._done = done
        self._reporting = threading.Lock()
        self.has_failed = False
        self.end_threads: list[Callable[[], None]] = []
        """Called after an error: each lets a thread see `has_failed`, whatever it waits for."""

    def report(self, reports: list[Report[T]]) -> None:
        with self._reporting:
            if not self.has_failed:
                self._done(reports)

    def fail(self, error: Exception) -> None:
        """Report an error on the thread that has met it, and end the others."""
        with self._reporting:
            if not self.has_failed:
                self.has_failed = True
                self._done([error])
        for end in self.end_threads:
            end()


class LogProgress:
    """Counts the jobs of the log, so that the tables are never committed ahead of it."""

    def __init__(self, reports: Reports[T]) -> None:
        self._reports = reports
        self.submitted = 0
        self._written = 0
        self._changed = threading.Condition()
        self._is_awaited = False
        """True if a thread may be in `wait`."""
        reports.end_threads.append(self._wake)

    def written(self, jobs: int) -> None:
        """So many more jobs are on disk."""
        self._written += jobs
        if self._is_awaited:
            self._wake()

    def wait(self, jobs: int) -> bool:
        """Wait until so many jobs are on disk. False if a thread has failed, and they may never be."""
        with self._changed:
            # Before the look at what is written, which the other thread may be changing.
            self._is_awaited = True
            self._changed.wait_for(lambda: self._reports.has_failed or self._written >= jobs)
            self._is_awaited = False
        return not self._reports.has_failed

    def _wake(self) -> None:
        with self._changed:
            self._changed.notify_all()
