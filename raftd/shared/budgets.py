"""The memory that this process may use, from which its buffers and caches are sized."""

import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

AMPLE_BYTES: Final = 4 << 30
"""With this much memory, every buffer has its full size."""
SUPPORTED_BYTES_MIN: Final = 512 << 20
"""Buffers shrink no further below this."""


@cache
def limit_bytes() -> int:
    """Return the machine's memory, or the cgroup's limit if that is lower."""
    return min([os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"), *cgroup_limits(Path("/"))])


def scaled(full_size: int) -> int:
    """Return the size for this process of a buffer that has `full_size` when memory is ample."""
    return full_size * max(SUPPORTED_BYTES_MIN, min(limit_bytes(), AMPLE_BYTES)) // AMPLE_BYTES


def cgroup_limits(root: Path) -> list[int]:
    """Return the memory limits of this process's cgroup and its ancestors, in cgroup v2 or v1."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return []
    files: list[Path] = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        # A container may see its own cgroup at the mount point, under whatever path.
        groups = [Path(path.lstrip("/")), *Path(path.lstrip("/")).parents]
        if not controllers:
            names = ("memory.max", "memory.high")
            files += [root / "sys/fs/cgroup" / group / name for group in groups for name in names]
        elif "memory" in controllers.split(","):
            files += [root / "sys/fs/cgroup/memory" / group / "memory.limit_in_bytes" for group in groups]
    limits = []
    for file in files:
        with suppress(OSError, ValueError):  # absent, or "max"
            limits.append(int(file.read_text()))
    return limits
