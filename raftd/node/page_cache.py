"""Tells whether the pages in use are in the page cache, so that the event loop can read the tables.

LMDB is read through a memory map, where a page that is not cached blocks its thread until the disk delivers.
The size of the database does not predict such page faults: a small database is cold after a reboot, and a
large one may be used only in part. So this module counts the major page faults of the threads that read the
tables: the event loop, and workers inside `PageCache.counting_faults`. Other threads' faults say nothing
about the pages in use. The log thread, for example, trims pages that the kernel has long dropped.

Each fault makes the cache count as *cold* for `COLD_S_PER_FAULT`, and worker threads do all reads while it is
cold. These periods add up, and the cache is *thrashing* once they reach `COLD_S_MAX`. If that keeps
happening, memory is short.
"""

import math
import resource
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from raftd.shared import budgets
from raftd.shared.limits import MIB
from raftd.shared.log import get_logger
from raftd.shared.tasks.clock import current_time
from raftd.store.limits import DATABASES_PER_MEMORY

log = get_logger()

COLD_S_PER_FAULT: Final = 0.02
"""A cloud volume serves a fault in about 1 ms, so the event loop spends at most 5 % of its time waiting for
faults."""
COLD_S_MAX: Final = 2.0
WARM_UP_CHUNK_BYTES: Final = MIB
WARM_UP_BYTES_PER_S: Final = 32 * MIB
"""A quarter of what the cheapest volumes deliver, which leaves room for the log."""
REMEDY_INTERVAL_S: Final = 600.0
"""The shortest time between two warm-ups, or two warnings."""
SHORTAGE_S: Final = 30.0
"""Memory counts as short once the cache has kept thrashing for this long, and until it has not thrashed for
equally long."""
_THIS_THREAD: Final[int] = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)
"""macOS counts only by process."""


def major_faults() -> int:
    """Return how often the calling thread has waited for the disk on a memory access."""
    return resource.getrusage(_THIS_THREAD).ru_majflt


class PageCache:
    """Counts page faults, and warms the cache up. Only the Trio thread may use it, except for
    `counting_faults`."""

    def __init__(self, path: Path, size_bytes: Callable[[], int]) -> None:
        """`path` is the database's file, and `size_bytes` returns how much of it is used."""
        self.is_warm = True
        """As of the last `check`."""
        self._path = path
        self._size_bytes = size_bytes
        self._faults = major_faults()
        self._worker_faults = 0
        self._worker_faults_lock = threading.Lock()
        self._cold_until = self._next_remedy_at = -math.inf
        # After a reboot, loading the program has caused faults already.
        self._is_warm_up_due = self._faults > 0
        self._is_thrashing = False
        self._thrashing_since = self._thrashed_at = -math.inf
        """The start and the latest moment of the last spell of thrashing."""

    @property
    def lacks_memory(self) -> bool:
        """True if the pages in use do not stay in the cache."""
        is_recent = current_time() < self._thrashed_at + SHORTAGE_S
        return is_recent and self._thrashed_at >= self._thrashing_since + SHORTAGE_S

    @contextmanager
    def counting_faults(self) -> Iterator[None]:
        """Count the page faults of a worker thread that reads the tables in this block."""
        before = major_faults()
        try:
            yield
        finally:
            faults = major_faults() - before
            with self._worker_faults_lock:
                self._worker_faults += faults

    def check(self) -> bool:
        """Look for new page faults, which takes about 2 µs, and return `is_warm`."""
        faults = major_faults() + self._worker_faults
        if faults == self._faults and self.is_warm:
            return True
        now, new_faults = current_time(), faults - self._faults
        cold_s = max(0.0, self._cold_until - now) + new_faults * COLD_S_PER_FAULT
        self._faults, self._cold_until = faults, now + min(cold_s, COLD_S_MAX)
        self._is_thrashing = cold_s >= COLD_S_MAX
        if self._is_thrashing:
            if now > self._thrashed_at + SHORTAGE_S:
                self._thrashing_since = now
            self._thrashed_at = now
        self.is_warm = not cold_s
        return self.is_warm

    def warm_up_or_warn(self, nursery: trio.Nursery) -> None:
        """After many faults, read the database into the cache in the background, or warn that it does not
        fit."""
        if not (self._is_thrashing or self._is_warm_up_due) or current_time() < self._next_remedy_at:
            return
        size_bytes, memory_bytes = self._size_bytes(), budgets.limit_bytes()
        fits = size_bytes * DATABASES_PER_MEMORY < memory_bytes
        if self._is_thrashing:
            self._next_remedy_at = current_time() + REMEDY_INTERVAL_S
            if not fits:
                log.warning(
                    "the database is being read from disk, which slows requests down",
                    size_mib=size_bytes // MIB,
                    memory_mib=memory_bytes // MIB,
                    remedy="if this persists, add memory, or compact and defragment",
                )
        self._is_thrashing = self._is_warm_up_due = False
        if fits and size_bytes > WARM_UP_CHUNK_BYTES:
            nursery.start_soon(self._warm_up, size_bytes)

    async def _warm_up(self, size_bytes: int) -> None:
        self._next_remedy_at = math.inf  # one warm-up at a time
        limiter = trio.CapacityLimiter(1)
        with suppress(OSError):  # a later read of the failing page will report the error
            for offset in range(0, size_bytes, WARM_UP_CHUNK_BYTES):
                await trio.to_thread.run_sync(self._read, offset, limiter=limiter, abandon_on_cancel=True)
                await trio.sleep(WARM_UP_CHUNK_BYTES / WARM_UP_BYTES_PER_S)
        self._next_remedy_at = current_time() + REMEDY_INTERVAL_S

    def _read(self, offset: int) -> None:
        with self._path.open("rb", buffering=0) as file:
            file.seek(offset)
            file.read(WARM_UP_CHUNK_BYTES)
