"""Tells a slow link from a hung peer, by sampling the kernel's TCP counters.

The kernel buffers our output, and a slow link can take minutes to drain it. During that time our own writes
show no progress, but the peer's acknowledgements do.

Acknowledgements alone prove nothing, though: the kernel of a hung process also acknowledges data, until its
buffer is full. Such acknowledgements come at once, so progress counts only if the previous sample found data
still waiting.
"""

import math
import socket
from struct import Struct
from struct import error as StructError
from typing import Final, NamedTuple

from raftd.shared.tasks.awake_clock import awake_time

_TCP_INFO: Final = Struct("24xI92xQ16xI")
"""Picks the fields of `TcpCounters` from Linux's `struct tcp_info`."""


class TcpCounters(NamedTuple):
    packets_in_flight: int = 0
    acknowledged_bytes: int = 0
    """Since the connection was opened."""
    unsent_bytes: int = 0


def tcp_counters(connected: socket.socket) -> TcpCounters:
    """Return zeros if the socket is closed or is not TCP, or the system is not Linux."""
    try:
        info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        return TcpCounters(*_TCP_INFO.unpack(info))
    except AttributeError, OSError, StructError:
        return TcpCounters()


class BacklogProgress:
    """Tracks *when* a backlog of output last moved, for the timeouts that close a stalled connection."""

    def __init__(self) -> None:
        self._moved_at = -math.inf
        self._acknowledged_bytes: int | None = None
        """At the previous sample; None if that found no unsent data."""

    def note_movement(self) -> None:
        self._moved_at = awake_time()

    def sample(self, counters: TcpCounters) -> float:
        """Return the `awake_time` of the last movement."""
        if self._acknowledged_bytes is not None and counters.acknowledged_bytes > self._acknowledged_bytes:
            self.note_movement()
        self._acknowledged_bytes = counters.acknowledged_bytes if counters.unsent_bytes else None
        return self._moved_at


class DrainedBytes:
    """Tracks *how much* has reached the peer, for callers that ask whether a late reply is due to a transfer.
    Unlike `BacklogProgress`, it also counts the end of a transfer, when everything is already in flight."""

    def __init__(self) -> None:
        self._total_bytes = 0
        self._acknowledged_bytes: int | None = None
        """At the previous sample; None if that found no packets in flight."""

    def sample(self, counters: TcpCounters) -> int:
        """Return the running total."""
        if self._acknowledged_bytes is not None:
            self._total_bytes += max(0, counters.acknowledged_bytes - self._acknowledged_bytes)
        self._acknowledged_bytes = counters.acknowledged_bytes if counters.packets_in_flight else None
        return self._total_bytes
