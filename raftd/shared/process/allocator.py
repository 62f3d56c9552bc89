"""Memory that a process has freed, and keeps for its next large messages."""

import ctypes
from typing import Final

KEPT_BYTES: Final = 64 << 20
"""As many may stay unused."""

LARGEST_BYTES: Final = 32 << 20
"""The memory of larger objects goes back at once."""

# From glibc's malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def keep_freed_memory() -> None:
    """Have the C library keep freed memory instead of returning it to the kernel. To get a page again takes
    longer than to fill it, so a put of 1 MB took twice the CPU time."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:  # only glibc has it
        mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES)
        mallopt(_M_MMAP_THRESHOLD, LARGEST_BYTES)
