"""Counts the calls on a connection, so that it can drain before it is closed."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from raftd.shared.tasks.waiters import Waiters


class RunningCalls:
    """Each `with` block counts as one call."""

    def __init__(self) -> None:
        self._count = 0
        self._waiters = Waiters()

    def __enter__(self) -> None:
        self._count += 1

    def __exit__(self, *_: object) -> None:
        self._count -= 1
        if not self._count:
            self._waiters.unpark_all()

    @asynccontextmanager
    async def counting[Stream](self, opened: AbstractAsyncContextManager[Stream]) -> AsyncIterator[Stream]:
        """Count a stream for as long as it is open."""
        with self:
            async with opened as stream:
                yield stream

    async def wait_drained(self) -> None:
        """Wait until no call is running."""
        while self._count:
            await self._waiters.park()
