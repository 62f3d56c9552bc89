"""A timer whose deadline is cheap to move, because every request moves it."""

import math
from collections.abc import Callable
from time import perf_counter
from typing import NoReturn

import trio

from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.polling import Poller
from raftd.shared.tasks.steps import NOTED_S, long_steps


class Timer:
    """Calls `fire` once the time that was last set has come, while `run` is running. `fire` must not raise.

    Waking a task by its deadline takes dozens of Python calls, and moving that deadline several. So the
    deadline is moved only when it is too late or has passed, and an idle event loop calls `_check` itself.
    """

    def __init__(self, fire: Callable[[], None], name: str) -> None:
        """`name` says in the log what has blocked the event loop, if `fire` takes long."""
        self._fire = fire
        self._name = name
        self._fire_at = math.inf
        self._sleeping = trio.CancelScope()
        self._next_check_at = math.inf
        """The deadline of `_sleeping`, which is never after `_fire_at`."""

    def set(self, at: float) -> None:
        """Replace the time, which is on Trio's clock. Infinity means never."""
        self._fire_at = at
        if at < self._next_check_at:
            self._next_check_at = self._sleeping.deadline = at

    async def run(self) -> NoReturn:
        """Run until cancelled."""
        with Poller.get().at_deadlines(self._check):
            while True:
                with trio.CancelScope(deadline=self._next_check_at) as self._sleeping:
                    await trio.sleep_forever()
                self._check()

    def _check(self) -> None:
        now = current_time()
        if now < self._next_check_at:
            return
        if now >= self._fire_at:
            self._fire_at = math.inf
            began = perf_counter()
            self._fire()
            if (took_s := perf_counter() - began) > NOTED_S:
                long_steps.note(self._name, took_s)
        self._next_check_at = self._sleeping.deadline = self._fire_at
