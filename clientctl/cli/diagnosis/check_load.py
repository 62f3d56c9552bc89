"""The load generator of `check`: writes at a given rate, and measures the latency of each write."""

import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Final

lazy import trio

from clientctl.errors import KeyValueError


@dataclass(frozen=True, slots=True)
class Load:
    """A workload for `check`: `clients` concurrent writers, until `seconds` or `keys` is reached."""

    clients: int
    writes_per_s: float = math.inf
    seconds: float = math.inf
    keys: float = math.inf


PERF_LOADS: Final = {
    "s": Load(clients=50, writes_per_s=150, seconds=60),
    "m": Load(clients=200, writes_per_s=1000, seconds=60),
    "l": Load(clients=500, writes_per_s=8000, seconds=60),
    "xl": Load(clients=1000, writes_per_s=15_000, seconds=60),
}
"""The workloads of `check perf`; the same as etcdctl's."""

DATASCALE_LOADS: Final = {
    "s": Load(clients=50, keys=10_000),
    "m": Load(clients=200, keys=100_000),
    "l": Load(clients=500, keys=1_000_000),
    "xl": Load(clients=1000, keys=3_000_000),
}
"""The workloads of `check datascale`; the same as etcdctl's."""


@dataclass(slots=True)
class Measured:
    """The latencies of successful writes, a count per error, and the total duration. Times are in seconds."""

    times_s: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0
    cpu_utilization: float = 0.0
    """This process's CPU time as a fraction of the duration."""

    @property
    def writes_per_s(self) -> float:
        return len(self.times_s) / self.seconds if self.seconds else 0.0

    @property
    def slowest_s(self) -> float:
        return max(self.times_s, default=0.0)

    @property
    def deviation_s(self) -> float:
        """The standard deviation of the latencies."""
        if not self.times_s:
            return 0.0
        mean = math.fsum(self.times_s) / len(self.times_s)
        return math.sqrt(math.fsum((taken - mean) ** 2 for taken in self.times_s) / len(self.times_s))


async def write_all(put: Callable[[], Awaitable[object]], load: Load, measured: Measured) -> None:
    """Call `put` at the rate that `load` specifies, and record the results in `measured`.

    Each write has a scheduled time. If all clients are busy then, it starts as soon as one is free.
    """
    start = trio.current_time()
    processor_start = time.process_time()
    numbers = count()

    async def client() -> None:
        # The clients share the counter, so each takes the next write that is due.
        for number in numbers:
            due = start + number / load.writes_per_s
            if number >= load.keys or max(due, trio.current_time()) >= start + load.seconds:
                return
            await trio.sleep_until(due)
            started = trio.current_time()
            try:
                await put()
            except KeyValueError as error:
                measured.errors[str(error)] += 1
            else:
                measured.times_s.append(trio.current_time() - started)

    async with trio.open_nursery() as nursery:
        for _ in range(load.clients):
            nursery.start_soon(client)
    measured.seconds = trio.current_time() - start
    if measured.seconds:
        measured.cpu_utilization = (time.process_time() - processor_start) / measured.seconds
