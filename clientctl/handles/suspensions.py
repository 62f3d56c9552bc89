"""Measures how long this machine was suspended or hibernated. Trio's clock stops during that time, except on
Windows, but leases keep running out. The time for which a virtual machine is paused may not be counted."""

import sys
import time
from typing import Final, NamedTuple

import trio

from raftd.shared.systems import IS_WINDOWS

SUSPENSION_MIN_S: Final = 0.01
"""A smaller difference between the two clocks is not a suspension: they are just read at different
moments."""

_total_suspended_s = 0.0


def _measure_s() -> float:
    """Return the difference between a clock that runs during a suspension and one that stops. The clock that
    stops is read last, so that a delay between the two reads is not taken for a suspension."""
    if IS_WINDOWS:
        return 0.0
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
    elif sys.platform == "darwin":  # noqa: RET505 (for type checkers)
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW) - time.clock_gettime(time.CLOCK_UPTIME_RAW)
    else:
        return 0.0


def suspended_s() -> float:
    """Return the total time for which the machine was suspended since it booted. Any thread may call this."""
    global _total_suspended_s
    if (measured_s := _measure_s()) > _total_suspended_s + SUSPENSION_MIN_S:
        _total_suspended_s = measured_s
    return _total_suspended_s


class Moment(NamedTuple):
    """A point in time on Trio's clock, corrected for suspensions. Trio's clock stops during a suspension, so
    `time` moves back by the length of each later one."""

    original: float
    suspended_s: float

    @classmethod
    def at(cls, time: float) -> Moment:
        return cls(time, suspended_s())

    @classmethod
    def now(cls) -> Moment:
        return cls.at(trio.current_time())

    @property
    def time(self) -> float:
        return self.original - (suspended_s() - self.suspended_s)
