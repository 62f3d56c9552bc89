"""Runs one test with each of the three clients. The test is a coroutine that awaits through `done` and
`block`."""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import wraps

import pytest
import trio

from clientctl import aio, client, sync
from tests.support.waiting import BOUND_S

CLIENTS = {"trio": client.Client, "asyncio": aio.Client, "blocking": sync.Client}


async def done(result):
    return await result if inspect.isawaitable(result) else result


async def following(iterator):
    return await anext(iterator) if hasattr(iterator, "__anext__") else next(iterator)


async def together(client, *functions):
    """Run coroutine functions at the same time: in tasks, or with the blocking client in threads."""
    if trio.lowlevel.in_trio_task():
        async with trio.open_nursery() as tasks:
            for function in functions:
                tasks.start_soon(function)
    elif isinstance(client, aio.Client):
        await asyncio.gather(*(function() for function in functions))
    else:
        with ThreadPoolExecutor(len(functions)) as threads:
            list(threads.map(lambda function: asyncio.run(function()), functions))


@asynccontextmanager
async def block(manager):
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


def with_clients(*kinds):
    """The test's first parameter gets an open client of the fixture `cluster`."""

    def decorate(test):
        @wraps(test)
        def run(kind, cluster, **fixtures):
            async def main():
                async with block(CLIENTS[kind](cluster.endpoints)) as opened:
                    await test(opened, cluster, **fixtures)

            async def on_trio():
                with trio.fail_after(BOUND_S):
                    await main()

            if kind == "trio":
                trio.run(on_trio)
            else:
                asyncio.run(asyncio.wait_for(main(), BOUND_S))

        first, *others = inspect.signature(test).parameters.values()
        run.__signature__ = inspect.Signature([first.replace(name="kind"), *others])
        del run.__wrapped__
        return pytest.mark.parametrize("kind", kinds)(run)

    return decorate


each_client = with_clients(*CLIENTS)
each_async_client = with_clients("trio", "asyncio")
