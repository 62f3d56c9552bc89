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
"""Buffers shrink no further below this, or below half of it for processes that share their memory."""
SHARES_VARIABLE: Final = "RAFTD_MEMORY_SHARES"
"""Among how many processes the machine's memory is divided. It is no flag, because the budgets are fixed
before the flags are read."""


def _shares() -> int:
    text = os.environ.get(SHARES_VARIABLE, "")
    return max(1, int(text)) if text.isdecimal() else 1


@cache
def limit_bytes() -> int:
    """Return this process's share of the machine's memory, or the cgroup's limit if that is lower."""
    machine_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([machine_bytes // _shares(), *cgroup_limits(Path("/"))])


def scaled(full_size: int) -> int:
    """Return the size for this process of a buffer that has `full_size` when memory is ample."""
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


BUFFER_BYTES: Final = scaled(AMPLE_BYTES // 8)
"""Each of these may take this much: the requests that wait for admission, the incomplete requests of one
connection, and the replies that clients have not read."""
CACHE_BYTES: Final = BUFFER_BYTES // 8
"""The size of one cache or background queue."""
STREAMS: Final = scaled(65_536)
"""Open streams and waiting lock calls of all clients. Each has a task, and takes about 20 kB."""
OPERATIONS: Final = 65_536
"""Operations of one kind, such as reads or keepalives, that a server can afford to keep pending. Each kind
has a bound of its own, which derives from this."""
WATCHES: Final = scaled(1_000_000)
"""Watches of all clients, at about 1 kB each."""

LATENCY_GOAL_S: Final = 0.015
"""The latency that busy clients may add to a modest client's."""
STALL_S: Final = 60
"""A peer that makes no progress for this long is stalled: it takes none of the output that waits for it,
or sends no more of a request. One that is merely slow is never cut off."""
SMALL_BYTES: Final = 16 * 1024
"""A request or reply of up to this size is limited by number, and a larger one by its bytes."""
