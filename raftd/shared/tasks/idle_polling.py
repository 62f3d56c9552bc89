"""The fast path of `raftd.shared.tasks.event_loop`: serves the poller while Trio is idle."""

import math
import select
from time import perf_counter
from typing import Final

import trio

from raftd.shared.tasks.polling import Poller
from raftd.shared.tasks.priority import LoopPriority

ROUNDS_PER_TURN: Final = 8
"""After this many rounds of callbacks Trio gets a turn, so that busy sockets cannot starve its own."""
_SLEEP_MAX_S: Final = 86_400.0
"""`poll` cannot wait much longer."""


class IdlePolling:
    """Serves the poller for as long as Trio has no work of its own. Raises AttributeError without epoll."""

    def __init__(self, priority: LoopPriority) -> None:
        self._priority = priority
        # Trio has no public way to ask whether it has work.
        self._runner = vars(trio)["_core"]._run.GLOBAL_RUN_CONTEXT.runner
        self._trio_epoll = select.poll()
        self._trio_epoll.register(self._runner.io_manager._epoll, select.POLLIN)
        self._idle_s()  # raises AttributeError now, not later, if Trio lacks a private attribute
        self._poller = Poller.get()

    def serve(self) -> None:
        """Sleep, and run the callbacks of sockets and timers, until Trio has work or is due for a turn."""
        for _ in range(ROUNDS_PER_TURN):
            idle_ms = math.ceil(self._idle_s() * 1000)
            if idle_ms > 0 and self._sleep(idle_ms):
                # Trio's epoll contains the poller's. If only the former is ready, the event is Trio's own.
                if not self._poller.serve_readable():
                    break
            elif self._runner.runq or not self._serve_deadline():
                break

    def _serve_deadline(self) -> bool:
        """Return True if the deadline that has passed was only that of a `Timer`."""
        self._poller.serve_readable()  # what has arrived comes first, since it may call the timer off
        self._poller.serve_deadlines()
        return self._idle_s() > 0

    def _sleep(self, idle_ms: int) -> bool:
        """Return True as soon as a descriptor is ready, or False after this time."""
        self._priority.loop_sleeps()
        ready = self._trio_epoll.poll(idle_ms)
        self._priority.loop_woke()
        return bool(ready)

    def _idle_s(self) -> float:
        """Return how long Trio has nothing to do, unless a descriptor becomes ready."""
        if self._runner.runq:
            return 0.0
        due_at: float = self._runner.deadlines.next_deadline()
        return max(0.0, min(due_at - perf_counter(), _SLEEP_MAX_S))
