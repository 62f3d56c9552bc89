"""A process that calls the cluster. It does each step of a script in a task of its own."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

import outcome
import trio

from tests.full_stack.addresses import host_of
from tests.full_stack.cluster import Cluster
from tests.full_stack.system.process import Process

RETRY_S = 0.1


class Actor:
    def __init__(
        self, name: str, cluster: Cluster, connect: Callable[[], AbstractAsyncContextManager]
    ) -> None:
        self.name, self.cluster, self.story = name, cluster, cluster.story
        self.unfinished = 0
        """The number of steps in flight."""
        self._connect = connect
        self._steps, self._next_steps = trio.open_memory_channel(float("inf"))
        self._process = Process(cluster.world, host_of(name), 1, self._main, self._ended)

    def begin(self, step: Callable[[], Awaitable[object]]) -> None:
        self.unfinished += 1
        self._process.call(self._steps.send_nowait, step)

    async def _main(self) -> None:
        async with self._connect() as self.connection, trio.open_nursery() as self.tasks:
            async for step in self._next_steps:
                self.tasks.start_soon(self._do, step)

    async def _do(self, step: Callable[[], Awaitable[object]]) -> None:
        await step()
        self.unfinished -= 1

    def _ended(self, result: outcome.Error) -> None:
        self.story.fail("a client has crashed", result.error)
