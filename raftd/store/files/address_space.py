"""Finds a size for LMDB's memory map that fits into the process's address space.

A process usually has 128 TiB of address space, but only 512 GiB on some small 64-bit machines, and less under
`ulimit -v`.
"""

import mmap

from raftd.store.limits import MIN_MAP_BYTES


def map_size_within(wanted_bytes: int, parts: int) -> int:
    """Return the largest map size, up to `wanted_bytes`, such that `parts` maps fit into the free address
    space."""
    size_bytes = wanted_bytes
    while size_bytes > MIN_MAP_BYTES and not _is_free(parts * size_bytes):
        size_bytes //= 2
    return size_bytes


def _is_free(size_bytes: int) -> bool:
    try:
        mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, prot=0).close()
    except OSError, OverflowError:
        return False
    return True
