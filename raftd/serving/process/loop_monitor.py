"""Measures how long the event loop is blocked, and logs the cause if that exceeds the bound.

A *step* is one run of a task or a callback, until it returns to the loop. A step's wall time is capped at the
CPU time that the process has used since the last sample. So a pause of the process does not count, but a busy
process that waits for a core can overstate a step.
"""

import time
from collections import deque
from typing import Final

import trio

from raftd.serving.tls.refusal_log import RefusalLog
from raftd.shared.limits import HOUSEKEEPING_S, INTERVAL_S
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.steps import NOTED_S, long_steps

STEP_MAX_S: Final = 0.1
"""A longer step is logged. A leader that is silent for three times this is deposed."""
SAMPLE_S: Final = STEP_MAX_S / 2
IDLE_SAMPLE_S: Final = INTERVAL_S
IDLE_SHARE: Final = 0.1
"""A process that uses less than this share of a core is sampled rarely, or the samples would be much of its
work. Its long steps are still all timed."""
WINDOW_S: Final = HOUSEKEEPING_S


class LoopMonitor(trio.abc.Instrument):
    """Times the steps of tasks; the poller times its callbacks. Another thread that holds the GIL shows only
    in a late sample."""

    def __init__(self) -> None:
        self.tasks = 0
        """The number of tasks that are alive."""
        self._step_began = 0.0
        self._longest_s = deque([0.0, 0.0], maxlen=2)
        """The longest step of the previous window, and that of the current window."""
        self._log = RefusalLog()

    @property
    def longest_step_s(self) -> float:
        """The longest time for which the loop was blocked in the last one to two minutes."""
        return max(self._longest_s)

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        self.tasks += 1

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        self.tasks -= 1

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._step_began = time.perf_counter()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if self._step_began and (took_s := time.perf_counter() - self._step_began) > NOTED_S:
            long_steps.note(task.name, took_s)

    async def run(self) -> None:
        """Run until cancelled."""
        self.tasks = trio.lowlevel.current_statistics().tasks_living
        trio.lowlevel.add_instrument(self)
        try:
            interval_s = SAMPLE_S
            while True:
                window_ends_at = current_time() + WINDOW_S
                while current_time() < window_ends_at:
                    is_idle = await self._sample(interval_s) < IDLE_SHARE * interval_s
                    interval_s = min(2 * interval_s, IDLE_SAMPLE_S) if is_idle else SAMPLE_S
                self._longest_s.append(0.0)
        finally:
            trio.lowlevel.remove_instrument(self)

    async def _sample(self, interval_s: float) -> float:
        """Sleep for `interval_s`, and record how long the loop was blocked meanwhile. Return the CPU time
        that the process has used."""
        due_at, all_threads_s, own_s = (
            time.perf_counter() + interval_s,
            time.process_time(),
            time.thread_time(),
        )
        await trio.sleep(interval_s)
        all_threads_s, own_s = time.process_time() - all_threads_s, time.thread_time() - own_s
        step, step_s = long_steps.take()
        blocked_s = min(max(step_s, time.perf_counter() - due_at), all_threads_s)
        self._longest_s[-1] = max(self._longest_s[-1], blocked_s)
        if blocked_s > STEP_MAX_S:
            if own_s < blocked_s / 2:
                cause = "another thread held the GIL: look for a slow request at this time"
            else:
                cause = step if step_s > blocked_s / 2 else "many short steps"
            self._log.report("the event loop was blocked", cause=cause, cpu_ms=round(blocked_s * 1000))
        return all_threads_s


loop_monitor: Final = LoopMonitor()
"""This process's monitor, which `raftd.serving.process.daemon` runs."""
