"""Makes calls concurrently, and fails as a single call would."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import islice

import trio

from clientctl.errors import KeyValueError


@asynccontextmanager
async def nursery_of_calls() -> AsyncIterator[trio.Nursery]:
    """Open a nursery that raises the first failed call of its tasks as it is, not in a group."""
    try:
        async with trio.open_nursery() as nursery:
            yield nursery
    except ExceptionGroup as group:
        if len(group.exceptions) > 1 and group.split(KeyValueError)[1] is not None:
            raise
        raise group.exceptions[0] from None


async def for_each[Item](
    items: Iterable[Item], operate: Callable[[Item], Awaitable[object]], at_once: int
) -> None:
    """Call `operate` with each item. They are taken in order, and only when their turn comes."""
    waiting = iter(items)

    async def work(first: Item) -> None:
        await operate(first)
        for item in waiting:
            await operate(item)

    async with nursery_of_calls() as nursery:
        for item in islice(waiting, at_once):
            nursery.start_soon(work, item)
