"""Measures how many jobs the workers of a queue finish, on a cluster that is used for nothing else:

python -m bench.queue_rates HOST:PORT[,HOST:PORT…]
"""

import multiprocessing
import secrets
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.sharedctypes import Synchronized
from multiprocessing.synchronize import Barrier
from typing import Final

import trio

from clientctl import Client, sync

PROCESSES: Final = 4
BACKLOGS: Final = (0, 100_000)
JOBS_BY_WORKERS: Final = {1: 500, 100: 5000}
IDLE_WORKERS: Final = 200
PRODUCERS: Final = 100
SETTLING_S: Final = 2
"""For idle workers to begin their wait. If they need longer, the measured time includes the rest."""
TIMEOUT_S: Final = 60
POLL_S: Final = 0.005
"""How often the progress of the workers' processes is read, and so the resolution of the times."""


async def fill(endpoints: Sequence[str], name: str, count: int) -> None:
    async def produce() -> None:
        for _ in range(count // PRODUCERS):
            await client.queue(name).put(bytes(100))

    async with Client(endpoints, timeout=TIMEOUT_S) as client, trio.open_nursery() as tasks:
        for _ in range(PRODUCERS):
            tasks.start_soon(produce)


async def serve(
    endpoints: Sequence[str],
    name: str,
    workers: int,
    start_barrier: Barrier,
    jobs_taken: Synchronized[int],
    keeps_its_job: bool,
) -> None:
    async def work() -> None:
        while True:
            async with queue.take():
                with jobs_taken.get_lock():
                    jobs_taken.value += 1
                if keeps_its_job:
                    await trio.sleep_forever()

    async with Client(endpoints, timeout=TIMEOUT_S) as client, trio.open_nursery() as tasks:
        queue = client.queue(name, ttl=TIMEOUT_S)
        await client.get(name)
        await trio.to_thread.run_sync(start_barrier.wait)
        for _ in range(workers):
            tasks.start_soon(work)


@contextmanager
def working(
    endpoints: Sequence[str], name: str, workers: int, keeps_its_job: bool = False
) -> Iterator[Callable[[int], None]]:
    """Start the workers together, and yield a function that waits until they have taken a number of jobs."""

    def wait_for(count: int) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while jobs_taken.value < count:
            if not all(process.is_alive() for process in processes):
                sys.exit("a worker failed: see its error above")
            if time.monotonic() > deadline:
                sys.exit(
                    f"the workers took {jobs_taken.value} of {count} jobs in {TIMEOUT_S} s: run clientctl "
                    "doctor"
                )
            time.sleep(POLL_S)

    context = multiprocessing.get_context("spawn")
    process_count = min(PROCESSES, workers)
    start_barrier = context.Barrier(process_count + 1)
    jobs_taken = context.Value("q")
    arguments = (serve, endpoints, name, workers // process_count, start_barrier, jobs_taken, keeps_its_job)
    processes = [context.Process(target=trio.run, args=arguments) for _ in range(process_count)]
    for process in processes:
        process.start()
    try:
        start_barrier.wait(TIMEOUT_S)
        yield wait_for
    finally:
        for process in processes:
            process.kill()
            process.join()


def rate(endpoints: Sequence[str], name: str, workers: int, jobs: int) -> float:
    """Return the jobs per second that these workers take and finish."""
    trio.run(fill, endpoints, name, jobs)
    with working(endpoints, name, workers) as wait_for:
        started = time.monotonic()
        wait_for(jobs)
        return jobs / (time.monotonic() - started)


def burst_s(endpoints: Sequence[str], name: str) -> float:
    """Return the time from the first put until each of the idle workers has a job."""
    with working(endpoints, name, IDLE_WORKERS, keeps_its_job=True) as wait_for:
        time.sleep(SETTLING_S)
        started = time.monotonic()
        trio.run(fill, endpoints, name, IDLE_WORKERS)
        wait_for(IDLE_WORKERS)
        return time.monotonic() - started


@contextmanager
def temporary_prefix(endpoints: Sequence[str]) -> Iterator[str]:
    """Yield a prefix for queues, and delete its keys afterwards."""
    prefix = f"queue-rates-{secrets.token_hex(4)}/"
    try:
        yield prefix
    finally:
        with sync.Client(endpoints, timeout=TIMEOUT_S) as client:
            client.delete(prefix, prefix=True)


def main(endpoints: Sequence[str]) -> None:
    with temporary_prefix(endpoints) as prefix:
        print(f"a burst reaches {IDLE_WORKERS} idle workers in {burst_s(endpoints, prefix + 'burst'):.2f} s")
        for backlog in BACKLOGS:
            name = f"{prefix}{backlog}"
            trio.run(fill, endpoints, name, backlog)
            rates = [
                f"{workers} workers: {rate(endpoints, name, workers, jobs):.0f}/s"
                for workers, jobs in JOBS_BY_WORKERS.items()
            ]
            print(f"{backlog} more jobs waiting", *rates, sep=", ", flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit("usage: python -m bench.queue_rates HOST:PORT[,HOST:PORT…]")
    main(sys.argv[1].split(","))
