"""Asks Linux for short time slices while the process is lightly loaded.

A woken thread with a short slice preempts a busy process instead of waiting for it. Its share of the CPU
stays the same, so this needs no privilege. It has no effect before Linux 6.12.

A put wakes threads about ten times, so on a busy machine one client achieves 25 % more puts. The units'
sandboxes must allow the system call.
"""

import ctypes
import os
import platform
import sys
import threading
import time
from contextlib import suppress
from struct import Struct
from typing import Final

import trio

from raftd.serving.periods import next_period_at
from raftd.shared.limits import CHECK_S
from raftd.shared.tasks.clock import current_time

SHORT_SLICE_NS: Final = 500_000
"""About the longest step of a put. The default is 1.4 to 3 ms, depending on the number of cores."""
DEFAULT_SLICE: Final = 0
BUSY_CORES: Final = 0.3
"""A process that uses more cores than this keeps the default slice. Waking early would make its batches
smaller, which costs a tenth of the throughput if its clients share its cores."""

_SCHED_SETATTR: Final = {"x86_64": 314, "aarch64": 274}.get(platform.machine())
"""The number of the system call, for which only the newest C libraries have a function."""
_SCHED_ATTR: Final = Struct("IIQiIQQQ")
"""`struct sched_attr`: size, policy, flags, nice, priority, runtime, deadline, period."""


async def adapt_time_slices() -> None:
    """Keep the time slices of all threads suited to the load, until cancelled."""
    slice_ns = DEFAULT_SLICE
    while True:
        used_s, began = time.process_time(), current_time()
        await trio.sleep_until(next_period_at(CHECK_S))
        is_busy = time.process_time() - used_s > BUSY_CORES * (current_time() - began)
        if (wanted_ns := DEFAULT_SLICE if is_busy else SHORT_SLICE_NS) != slice_ns:
            set_time_slices(slice_ns := wanted_ns)


def set_time_slices(slice_ns: int) -> None:
    """Set the slice of all threads that have the default scheduling policy. New threads inherit it."""
    if sys.platform != "linux" or _SCHED_SETATTR is None:
        return
    for thread in filter(None, [thread.native_id for thread in threading.enumerate()]):
        with suppress(OSError):  # the thread has just ended, or a sandbox forbids it
            if os.sched_getscheduler(thread) == os.SCHED_OTHER:
                nice = os.getpriority(os.PRIO_PROCESS, thread)
                attributes = _SCHED_ATTR.pack(_SCHED_ATTR.size, os.SCHED_OTHER, 0, nice, 0, slice_ns, 0, 0)
                ctypes.CDLL(None).syscall(_SCHED_SETATTR, thread, attributes, 0)
