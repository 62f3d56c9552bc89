"""Makes calls concurrently, and raises their error directly instead of in an exception group."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import islice

import trio

from clientctl.errors import KeyValueError


@asynccontextmanager
async def nursery_of_calls() -> AsyncIterator[trio.Nursery]:
    """Open a nursery that raises the first error of its tasks without an exception group. It keeps the group
    only if there are several errors, and not all of them are `KeyValueError`s."""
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
    """Call `operate` with each item, at most `at_once` at a time. `items` is consumed lazily, in order."""
    waiting = iter(items)

    async def work(first: Item) -> None:
        await operate(first)
        for item in waiting:
            await operate(item)

    # Each task begins with its own item, and then takes the next ones from the shared iterator.
    async with nursery_of_calls() as nursery:
        for item in islice(waiting, at_once):
            nursery.start_soon(work, item)
