"""Measures a queue's rates through a proxy, for the benchmarks page."""

from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from bench import queue_rates
from docs.generators.figures import QUEUES, compared, publish
from docs.generators.markup import table
from tests.support.processes.cluster import lasting_cluster

ROUNDS = 3


def block(jobs_by_workers=queue_rates.JOBS_BY_WORKERS, backlogs=queue_rates.BACKLOGS, rounds=ROUNDS):
    rows = []
    with TemporaryDirectory() as folder, lasting_cluster(Path(folder)) as cluster:
        endpoints = [cluster.address("p1")]
        for backlog in backlogs:
            name = f"queue-{backlog}"
            trio.run(queue_rates.fill, endpoints, name, backlog)
            samples = [
                [queue_rates.rate(endpoints, name, workers, jobs) for _ in range(rounds)]
                for workers, jobs in jobs_by_workers.items()
            ]
            rows.append([f"with {backlog:,} more jobs waiting", *compared(samples)])
    headings = [f"{workers} worker{'s' * (workers > 1)}" for workers in jobs_by_workers]
    return f"{table(['jobs per second', *headings], rows)}\n\nEach figure is the median of {rounds} rounds."


if __name__ == "__main__":
    publish(QUEUES, block())
