"""Measures the latency of the disk under a directory.

There are two figures. One is an append with fdatasync, as in etcd's log and roughly as in raftd's. The other
is the fully synced commit of a small LMDB transaction (data, fdatasync, and one more synchronous write for
the meta page), as in a flush of raftd's tables, which no write waits for. Both are printed with every
benchmark result, because they help explain it.
"""

import os
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import lmdb

from bench.config import DISK_SECONDS_MAX, DISK_WRITE_BYTES, DISK_WRITES
from bench.statistics import milliseconds, percentile


class DiskRefused(Exception):
    """The directory cannot be measured. The text is a one-line message for the user."""


@dataclass(frozen=True, slots=True)
class DiskFigures:
    """Latencies in milliseconds. `writes` is the number of samples of the kind that has fewer."""

    directory: str
    writes: int
    fdatasync_p50_ms: float
    fdatasync_p99_ms: float
    lmdb_commit_p50_ms: float
    lmdb_commit_p99_ms: float

    def line(self) -> str:
        return (
            f"disk of {self.directory}: fdatasync p50 {self.fdatasync_p50_ms:.2f} ms, "
            f"p99 {self.fdatasync_p99_ms:.2f} ms; "
            f"LMDB commit p50 {self.lmdb_commit_p50_ms:.2f} ms, p99 {self.lmdb_commit_p99_ms:.2f} ms"
        )


def measure(
    directory: Path, *, writes: int = DISK_WRITES, seconds_max: float = DISK_SECONDS_MAX
) -> DiskFigures:
    """Measure the disk under `directory`, using a temporary subdirectory. Raises DiskRefused."""
    try:
        with tempfile.TemporaryDirectory(prefix=".bench-disk-", dir=directory) as scratch:
            appends = _appends(Path(scratch) / "appended", writes, seconds_max)
            commits = _commits(Path(scratch) / "lmdb", writes, seconds_max)
    except OSError as error:
        raise DiskRefused(f"cannot measure {directory}: {error.strerror or error}") from None
    except lmdb.Error as error:
        raise DiskRefused(f"cannot measure {directory}: {error}") from None
    return DiskFigures(
        directory=str(directory),
        writes=min(len(appends), len(commits)),
        fdatasync_p50_ms=milliseconds(percentile(appends, 0.5)),
        fdatasync_p99_ms=milliseconds(percentile(appends, 0.99)),
        lmdb_commit_p50_ms=milliseconds(percentile(commits, 0.5)),
        lmdb_commit_p99_ms=milliseconds(percentile(commits, 0.99)),
    )


def _appends(path: Path, writes: int, seconds_max: float) -> list[int]:
    block = os.urandom(DISK_WRITE_BYTES)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:

        def append() -> None:
            os.write(descriptor, block)
            os.fdatasync(descriptor)

        return _timed(append, writes, seconds_max)
    finally:
        os.close(descriptor)


def _commits(path: Path, writes: int, seconds_max: float) -> list[int]:
    block = os.urandom(DISK_WRITE_BYTES)
    environment = lmdb.open(str(path), map_size=1 << 28, lib_version=0, sync=True, metasync=True)
    try:
        number = 0

        def commit() -> None:
            nonlocal number
            number += 1
            with environment.begin(write=True) as transaction:
                transaction.put(number.to_bytes(8, "big"), block)

        return _timed(commit, writes, seconds_max)
    finally:
        environment.close()


def _timed(operation: Callable[[], None], times: int, seconds_max: float) -> list[int]:
    """Return sorted latencies in nanoseconds. The first operation, which allocates space, is not counted."""
    operation()
    samples: list[int] = []
    limit = time.monotonic_ns() + int(seconds_max * 1e9)
    while not samples or (len(samples) < times and time.monotonic_ns() < limit):
        before = time.monotonic_ns()
        operation()
        samples.append(time.monotonic_ns() - before)
    return sorted(samples)
