"""Turns off Linux's read-ahead for a database while scattered rows are read.

For each page that is not cached, the kernel reads 128 KiB to several MiB around it. That suits a scan, and a
database that fits into memory. In other cases the read-ahead evicts the pages in use, and takes all of a
volume's throughput. LMDB's own option for turning it off would slow the scans too, since the option cannot be
changed while the database is open.
"""

import ctypes
import mmap
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


class ReadAhead:
    """The read-ahead of this process's maps of a file. Any thread may use it. Without /proc, it has no
    effect."""

    def __init__(self, path: Path) -> None:
        self._lock = threading.Lock()
        self._disabled_count = 0
        self._maps: list[tuple[int, int]] = []
        """The start and end address of each memory map of the file."""
        with suppress(OSError):
            name = bytes(path.resolve())
            for line in Path("/proc/self/maps").read_bytes().splitlines():
                if line.endswith(b" " + name):
                    start, end = line.split()[0].split(b"-")
                    self._maps.append((int(start, 16), int(end, 16)))

    @contextmanager
    def disabled(self) -> Iterator[None]:
        """Within this context, all threads read only the pages that they need. Several such contexts may
        overlap."""
        self._change_disabled_count(1)
        try:
            yield
        finally:
            self._change_disabled_count(-1)

    def _change_disabled_count(self, change: int) -> None:
        with self._lock:
            self._disabled_count += change
            for start, end in self._maps:
                advice = mmap.MADV_RANDOM if self._disabled_count else mmap.MADV_NORMAL
                ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), advice)
