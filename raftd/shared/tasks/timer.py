"""A timer that calls a function, for a time that moves with every request."""

import math
from collections.abc import Callable
from typing import NoReturn

import trio

from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.polling import Poller


class Timer:
    """Calls `fire` once the time that was last set has come, while `run` is running. `fire` must not raise.

    Waking a task by its deadline takes dozens of Python calls, and moving that deadline several. So the
    deadline is moved only when it is too late or has passed, and an idle event loop calls `_check` itself.
    """

    def __init__(self, fire: Callable[[], None]) -> None:
        self._fire = fire
        self._at = math.inf
        self._sleeping = trio.CancelScope()
        self._checked_at = math.inf
        """The deadline of `_sleeping`, which is never after `_at`."""

    def set(self, at: float) -> None:
        """Replace the time, which is on Trio's clock. Infinity means never."""
        self._at = at
        if at < self._checked_at:
            self._checked_at = self._sleeping.deadline = at

    async def run(self) -> NoReturn:
        """Run until cancelled."""
        with Poller.get().at_deadlines(self._check):
            while True:
                with trio.CancelScope(deadline=self._checked_at) as self._sleeping:
                    await trio.sleep_forever()
                self._check()

    def _check(self) -> None:
        now = current_time()
        if now < self._checked_at:
            return
        if now >= self._at:
            self._at = math.inf
            self._fire()
        self._checked_at = self._sleeping.deadline = self._at
