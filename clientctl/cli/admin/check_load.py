"""Writes to a cluster as fast as a load says, and measures each write."""

import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import count

import trio

from clientctl.config import Load
from clientctl.errors import KeyValueError


@dataclass(slots=True)
class Measured:
    """The successful writes' times in seconds, the number of each error, and the time of all together."""

    times_s: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0
    processor_share: float = 0.0
    """How much of that time this program used a processor."""

    @property
    def writes_per_s(self) -> float:
        return len(self.times_s) / self.seconds if self.seconds else 0.0

    @property
    def slowest_s(self) -> float:
        return max(self.times_s, default=0.0)

    @property
    def deviation_s(self) -> float:
        """The standard deviation of the times."""
        if not self.times_s:
            return 0.0
        mean = math.fsum(self.times_s) / len(self.times_s)
        return math.sqrt(math.fsum((taken - mean) ** 2 for taken in self.times_s) / len(self.times_s))


async def write_all(put: Callable[[], Awaitable[object]], load: Load, measured: Measured) -> None:
    """Call `put` as often as `load` says, and note in `measured` how each call went.

    Each write has its time. If all clients are busy then, it is done as soon as one is free.
    """
    start, processor_start = trio.current_time(), time.process_time()
    numbers = count()

    async def client() -> None:
        for number in numbers:
            due = start + number / load.writes_per_s
            if number >= load.keys or max(due, trio.current_time()) >= start + load.seconds:
                return
            await trio.sleep_until(due)
            begun = trio.current_time()
            try:
                await put()
            except KeyValueError as error:
                measured.errors[str(error)] += 1
            else:
                measured.times_s.append(trio.current_time() - begun)

    async with trio.open_nursery() as nursery:
        for _ in range(load.clients):
            nursery.start_soon(client)
    measured.seconds = trio.current_time() - start
    if measured.seconds:
        measured.processor_share = (time.process_time() - processor_start) / measured.seconds
