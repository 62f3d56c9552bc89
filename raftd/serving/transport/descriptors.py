"""Keeps clients' connections from using up the process's file descriptors.

The kernel always hands out the lowest free descriptor. So a listener that refuses every connection with a
descriptor near the limit leaves the highest ones to the store and to outgoing connections, without counting.
"""

import resource
from enum import Enum
from typing import Final

from raftd.shared import budgets as memory

RESERVED_MAX: Final = 512
"""The descriptors that clients cannot use; a quarter of the limit if that is less."""
SOFT_LIMIT_MAX: Final = 1024 * 1024
MEMORY_PER_CONNECTION_BYTES: Final = 128 * 1024
"""An idle TLS connection takes about a quarter of this, so connections get a quarter of the memory."""


class Priority(Enum):
    """Whom a listener serves. The value is the fraction of the reserve that it must leave free."""

    CLIENTS = 1.0
    OPERATIONS = 0.5
    """Peers, and monitoring: a failed liveness probe would get a healthy process restarted."""


def first_reserved(priority: Priority) -> float:
    """Return the lowest descriptor that a listener's connections may not have."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    affordable = memory.limit_bytes() // MEMORY_PER_CONNECTION_BYTES
    limit = affordable if limit == resource.RLIM_INFINITY else min(limit, affordable)
    return limit - priority.value * min(RESERVED_MAX, limit // 4)


def raise_soft_limit() -> None:
    """Raise the limit of open files to the hard limit, as Go programs do. The soft limit is usually 1,024,
    and 256 on macOS."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = SOFT_LIMIT_MAX if hard == resource.RLIM_INFINITY else min(hard, SOFT_LIMIT_MAX)
    while soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return
        except OSError, ValueError:
            wanted //= 2  # macOS has a lower maximum than it reports
