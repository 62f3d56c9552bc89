"""The budgets from which a server's limits derive: its memory, a latency goal, and a stall timeout.

The budget for file descriptors is in `raftd.serving.transport.descriptors`.
"""

import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

AMPLE_BYTES: Final = 4 << 30
"""With this much memory, every buffer has its full size."""
SUPPORTED_BYTES_MIN: Final = 512 << 20
"""Buffers stop shrinking below this much memory, or below half as much if several processes share the
machine's memory."""
SHARES_VARIABLE: Final = "RAFTD_MEMORY_SHARES"
"""The environment variable that says how many processes share the machine's memory. This cannot be a flag,
because the budgets are fixed before the flags are read."""


def _shares() -> int:
    text = os.environ.get(SHARES_VARIABLE, "")
    return max(1, int(text)) if text.isdecimal() else 1


@cache
def limit_bytes() -> int:
    """Return this process's share of the machine's memory, or the cgroup's limit if that is lower."""
    machine_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([machine_bytes // _shares(), *cgroup_limits(Path("/"))])


def scaled(full_size: int) -> int:
    """Scale a buffer's size to this process's memory. `full_size` is the buffer's size when memory is
    ample."""
    least_bytes = SUPPORTED_BYTES_MIN // min(_shares(), 2)
    return full_size * max(least_bytes, min(limit_bytes(), AMPLE_BYTES)) // AMPLE_BYTES


def cgroup_limits(root: Path) -> list[int]:
    """Return the memory limits of this process's cgroup and its ancestors, in cgroup v2 or v1."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return []
    files: list[Path] = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        # Also try each parent: a container may see its own cgroup at the mount point, whatever the path says.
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


BUFFER_BYTES: Final = scaled(AMPLE_BYTES // 8)
"""The memory limit for each of the following: the requests that wait for admission, the incomplete requests
of one connection, and the replies that clients have not read."""
CACHE_BYTES: Final = BUFFER_BYTES // 8
"""The size of one cache or background queue."""
STREAMS: Final = scaled(65_536)
"""The limit for the open streams and waiting lock calls of all clients. Each has a task, and takes about 20
kB."""
OPERATIONS: Final = 65_536
"""How many operations of one kind, such as reads or keepalives, a server can afford to keep pending. Each
kind has its own limit, which is derived from this number."""
WATCHES: Final = scaled(1_000_000)
"""The limit for the watches of all clients. Each takes about 1 kB."""

LATENCY_GOAL_S: Final = 0.015
"""The most latency that busy clients should add to the requests of a lightly loaded client."""
STALL_S: Final = 60
"""A peer counts as stalled if it makes no progress for this long, either by reading none of its pending
output or by sending no more of a request. A peer that is merely slow is never disconnected."""
SMALL_BYTES: Final = 16 * 1024
"""Requests and replies of up to this size are limited by their number. Larger ones are limited by their total
size."""
