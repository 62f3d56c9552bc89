"""A minimal future for Trio: one value for one waiting task."""

import math
from typing import Generic, TypeVar

import trio

T = TypeVar("T")


class Future(Generic[T]):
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
        with trio.move_on_at(deadline):
            await self._arrived.wait()
        return self.value
