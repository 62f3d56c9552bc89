"""How much of a database's map the addresses of this process have room for.

A process has 128 TiB of addresses, but 512 GiB on some 64-bit systems for small machines, and less under
`ulimit -v`.
"""

import mmap

from raftd.store.limits import MIN_MAP_BYTES


def map_size_within(wanted_bytes: int, parts: int) -> int:
    """Return the largest map, up to the wanted one, of which `parts` have room beside what is mapped
    already."""
    size_bytes = wanted_bytes
    while size_bytes > MIN_MAP_BYTES and not _is_free(parts * size_bytes):
        size_bytes //= 2
    return size_bytes


def _is_free(size_bytes: int) -> bool:
    try:
        mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, prot=0).close()
    except (OSError, OverflowError):
        return False
    return True
