"""Asks Linux for short time slices, so that a woken thread preempts a busy process instead of waiting."""

import ctypes
import os
import platform
import sys
from struct import Struct
from typing import Final

TIME_SLICE_NS: Final = 500_000
"""About the longest step of a put. The default is 1.4 to 3 ms, depending on the number of cores."""

_SCHED_SETATTR: Final = {"x86_64": 314, "aarch64": 274}
"""The number of the system call, for which only the newest C libraries have a function."""
_SCHED_ATTR: Final = Struct("IIQiIQQQ")
"""`struct sched_attr`: size, policy, flags, nice, priority, runtime, deadline, period."""


def request_short_slices() -> None:
    """Shorten the time slice of this thread and of those that it starts. Their share of the CPU stays the
    same, so this needs no privilege. It has no effect before Linux 6.12, or under another policy."""
    number = _SCHED_SETATTR.get(platform.machine())
    if sys.platform == "linux" and number is not None and os.sched_getscheduler(0) == os.SCHED_OTHER:
        nice = os.getpriority(os.PRIO_PROCESS, 0)
        attributes = _SCHED_ATTR.pack(_SCHED_ATTR.size, os.SCHED_OTHER, 0, nice, 0, TIME_SLICE_NS, 0, 0)
        ctypes.CDLL(None).syscall(number, 0, attributes, 0)
