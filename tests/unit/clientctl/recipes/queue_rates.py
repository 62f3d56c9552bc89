"""Measures the queue for docs/guides/recipes.md, at a cluster that is used for nothing else:

python -m tests.unit.clientctl.recipes.queue_rates HOST:PORT[,HOST:PORT…]
"""

import multiprocessing
import secrets
import sys
import time
from contextlib import contextmanager

import trio

from clientctl import Client, sync

PROCESSES = 4
BACKLOGS = (0, 100_000)
JOBS_BY_WORKERS = {1: 500, 100: 5000}
IDLE_WORKERS = 200
PRODUCERS = 100
SETTLING_S = 2


async def fill(endpoints, name, count):
    async def produce():
        for _ in range(count // PRODUCERS):
            await client.queue(name).put(bytes(100))

    async with Client(endpoints, timeout=60) as client, trio.open_nursery() as tasks:
        for _ in range(PRODUCERS):
            tasks.start_soon(produce)


async def serve(endpoints, name, workers, start, taken, keeps_its_job):
    async def work():
        while True:
            async with queue.take():
                with taken.get_lock():
                    taken.value += 1
                if keeps_its_job:
                    await trio.sleep_forever()

    async with Client(endpoints, timeout=60) as client, trio.open_nursery() as tasks:
        queue = client.queue(name, ttl=60)
        await client.get(name)
        await trio.to_thread.run_sync(start.wait)
        for _ in range(workers):
            tasks.start_soon(work)


@contextmanager
def working(endpoints, name, workers, keeps_its_job=False):
    """Start the workers together, and yield a function that waits until they have taken a number of jobs."""

    def wait_for(count):
        while taken.value < count:
            time.sleep(0.005)

    context, count = multiprocessing.get_context("spawn"), min(PROCESSES, workers)
    start, taken = context.Barrier(count + 1), context.Value("q")
    arguments = (serve, endpoints, name, workers // count, start, taken, keeps_its_job)
    processes = [context.Process(target=trio.run, args=arguments) for _ in range(count)]
    for process in processes:
        process.start()
    try:
        start.wait()
        yield wait_for
    finally:
        for process in processes:
            process.kill()
            process.join()


def rate(endpoints, name, workers, jobs):
    """Return the jobs per second that these workers take and finish."""
    trio.run(fill, endpoints, name, jobs)
    with working(endpoints, name, workers) as wait_for:
        started = time.monotonic()
        wait_for(jobs)
        return jobs / (time.monotonic() - started)


def burst_s(endpoints, name):
    """Return the time from the first put until each of the idle workers has a job."""
    with working(endpoints, name, IDLE_WORKERS, keeps_its_job=True) as wait_for:
        time.sleep(SETTLING_S)
        started = time.monotonic()
        trio.run(fill, endpoints, name, IDLE_WORKERS)
        wait_for(IDLE_WORKERS)
        return time.monotonic() - started


def main(endpoints):
    prefix = f"queue-rates-{secrets.token_hex(4)}/"
    print(f"a burst reaches {IDLE_WORKERS} idle workers in {burst_s(endpoints, prefix + 'burst'):.2f} s")
    for backlog in BACKLOGS:
        name = f"{prefix}{backlog}"
        trio.run(fill, endpoints, name, backlog)
        rates = [
            f"{workers} workers: {rate(endpoints, name, workers, jobs):.0f}/s"
            for workers, jobs in JOBS_BY_WORKERS.items()
        ]
        print(f"{backlog} more jobs waiting", *rates, sep=", ", flush=True)
    with sync.Client(endpoints, timeout=60) as client:
        client.delete(prefix, prefix=True)


if __name__ == "__main__":
    main(sys.argv[1].split(","))
