"""One answer for one task that waits for it."""

import math
from typing import Generic, TypeVar

import trio

T = TypeVar("T")


class Future(Generic[T]):
    """Whoever answers calls `set` once; the task that asked awaits `wait`."""

    __slots__ = ("_arrived", "value")

    def __init__(self) -> None:
        self.value: T | None = None
        """None until there is one."""
        self._arrived = trio.Event()

    def set(self, value: T) -> None:
        self.value = value
        self._arrived.set()

    async def wait(self, deadline: float = math.inf) -> T | None:
        """Return the answer, or None if there is none at `deadline`, a time of Trio's clock."""
        with trio.move_on_at(deadline):
            await self._arrived.wait()
        return self.value
