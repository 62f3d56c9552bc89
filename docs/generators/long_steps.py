"""Measures the longest step of the servers' event loops under large requests, for the benchmarks page."""

from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import trio

from docs.generators.figures import LONG_STEPS, publish
from docs.generators.markup import table
from tests.support.processes.long_steps import KEYS, longest_steps

RUNS = 3


async def longest_ms(keys):
    with TemporaryDirectory() as folder:
        return round(1000 * max((await longest_steps(Path(folder), keys)).values()))


def block(keys=KEYS, runs=RUNS):
    samples = [trio.run(longest_ms, keys) for _ in range(runs)]
    row = ["longest step, ms", f"{median(samples):.0f}", str(max(samples))]
    return table([f"in {runs} runs", "median", "maximum"], [row])


if __name__ == "__main__":
    publish(LONG_STEPS, block())
