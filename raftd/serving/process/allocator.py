"""Tunes glibc's allocator to keep freed memory for reuse by large messages."""

import ctypes
import gc
from typing import Final

from raftd.shared.budgets import scaled

KEPT_BYTES: Final = scaled(64 << 20)
"""How much free memory the process may keep."""

LARGEST_BYTES: Final = scaled(32 << 20)
"""Larger allocations use mmap, and are returned to the kernel immediately."""

# From glibc's malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8


def keep_freed_memory() -> None:
    """Make the C library keep freed memory instead of returning it to the kernel. Faulting a page back in
    takes longer than filling it, which doubled the CPU time of a 1 MB put."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:  # only glibc has it
        mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES)
        mallopt(_M_MMAP_THRESHOLD, LARGEST_BYTES)
        # With an arena for each thread, each arena would keep its own peak, and memory would creep up for
        # days. Threads hardly contend for a single arena, because they allocate under the GIL.
        mallopt(_M_ARENA_MAX, 1)


def release_memory() -> None:
    """Collect all garbage, and return free memory to the kernel. This stalls all threads, so call it only
    while nothing is served."""
    gc.collect()
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)
