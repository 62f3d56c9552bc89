"""Measures how long this machine was suspended or hibernated. Trio's clock stops during that time, except on
Windows, but leases keep running out. The time for which a virtual machine is paused may not be counted."""

import sys
import time
from typing import Final, NamedTuple

import trio

from raftd.shared.systems import IS_WINDOWS

SUSPENSION_MIN_S: Final = 0.01
"""Clocks that have drifted apart by less were only read at different moments."""

_known_s = 0.0


def _measure_s() -> float:
    """The clock that stops is read last, so that a delay between the two is not taken for a suspension."""
    if IS_WINDOWS:
        return 0.0
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
    elif sys.platform == "darwin":  # noqa: RET505 (for type checkers)
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW) - time.clock_gettime(time.CLOCK_UPTIME_RAW)
    else:
        return 0.0


def suspended_s() -> float:
    """Return the total since the boot. Any thread may call this."""
    global _known_s
    if (measured_s := _measure_s()) > _known_s + SUSPENSION_MIN_S:
        _known_s = measured_s
    return _known_s


class Moment(NamedTuple):
    """A time on Trio's clock, which later suspensions move into the past."""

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
