"""Measures the queue for docs/guides/recipes.md, at a server that is used for nothing else:

python -m tests.clientctl.recipes.queue_rates HOST:PORT
"""

import secrets
import sys

import trio

from clientctl import Client

WORKERS = (1, 10, 100)
BACKLOGS = (0, 100_000)
JOBS = 400
PRODUCERS = 200


async def fill(queue, count):
    async def produce():
        for _ in range(count // PRODUCERS):
            await queue.put(bytes(100))

    async with trio.open_nursery() as tasks:
        for _ in range(PRODUCERS):
            tasks.start_soon(produce)


async def rate(queue, workers):
    """Return the jobs per second that these workers take and finish."""

    async def work():
        for _ in range(JOBS // workers):
            async with queue.take():
                pass

    await fill(queue, JOBS)
    started = trio.current_time()
    async with trio.open_nursery() as tasks:
        for _ in range(workers):
            tasks.start_soon(work)
    return JOBS / (trio.current_time() - started)


async def put_rate(client, key):
    """Return the puts per second of one writer, for comparison."""
    started = trio.current_time()
    for _ in range(JOBS):
        await client.put(key)
    return JOBS / (trio.current_time() - started)


async def main(endpoints):
    async with Client(endpoints, timeout=60) as client:
        for backlog in BACKLOGS:
            queue = client.queue(f"queue-rates-{secrets.token_hex(4)}")
            await fill(queue, backlog)
            rates = [f"{workers} workers: {await rate(queue, workers):.0f}/s" for workers in WORKERS]
            rates.append(f"plain puts: {await put_rate(client, queue.name + b'/put'):.0f}/s")
            print(f"{backlog} more jobs waiting", *rates, sep=", ", flush=True)
            await client.delete(queue.name + b"/", prefix=True)


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
