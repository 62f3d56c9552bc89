"""Ways for one Trio task to wait for one value from a callback."""

import math
from collections.abc import Callable
from typing import cast

import outcome
import trio


class Future[T]:
    """The producer calls `set` once, and the consumer awaits `wait`."""

    __slots__ = ("_arrived", "value")

    def __init__(self) -> None:
        self.value: T | None = None
        """None until it is set."""
        self._arrived = trio.Event()

    def set(self, value: T) -> None:
        self.value = value
        self._arrived.set()

    async def wait(self, deadline: float = math.inf) -> T | None:
        """Return the value, or None if it is not set by `deadline` on Trio's clock."""
        if deadline == math.inf:  # a cancel scope costs as much as the rest of the wait
            await self._arrived.wait()
        else:
            with trio.move_on_at(deadline):
                await self._arrived.wait()
        return self.value


async def result_of[T](begin: Callable[[Callable[[T], None]], Callable[[], None]]) -> T:
    """Start a callback-based operation, and wait for its result.

    `begin` receives the callback, and returns a function that withdraws the operation. That function is
    called if the waiting task is cancelled.
    """
    task = trio.lowlevel.current_task()
    is_waiting = False
    results: list[T] = []

    def finish(result: T) -> None:
        if is_waiting:
            trio.lowlevel.reschedule(task, outcome.Value(result))
        else:
            results.append(result)

    withdraw = begin(finish)
    if results:  # it failed inside `begin`, because its deadline had passed
        await trio.lowlevel.cancel_shielded_checkpoint()
        return results[0]
    is_waiting = True

    def abort(_: object) -> trio.lowlevel.Abort:
        withdraw()
        return trio.lowlevel.Abort.SUCCEEDED

    return cast(T, await trio.lowlevel.wait_task_rescheduled(abort))
