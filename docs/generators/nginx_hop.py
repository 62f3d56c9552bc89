"""Measures what NGINX adds to a put, for the benchmarks page.

The argument is the path of `raftd-bench`.
"""

import json
import shutil
import sys
from collections import defaultdict
from pathlib import Path
from tempfile import TemporaryDirectory

from docs.generators.command_times import output_of
from docs.generators.figures import NGINX, compared, publish
from docs.generators.markup import table
from tests.support.processes.cluster import cluster_behind_nginx

ROUNDS, SECONDS, MANY = 3, 2, 128
PATHS = {"p1": "one proxyd", "nginx": "NGINX and two proxyd"}
ROWS = (
    ("1 client: median latency, ms", 1, lambda run: run["latency_ms"]["p50"], 1),
    (f"{MANY} clients: median latency, ms", MANY, lambda run: run["latency_ms"]["p50"], 1),
    (f"{MANY} clients: puts per second", MANY, lambda run: run["ops_per_s"], 0),
)


def block(bench, rounds=ROUNDS, seconds=SECONDS):
    assert shutil.which("nginx"), "this needs: sudo apt-get install nginx-light libnginx-mod-stream"
    runs = defaultdict(list)
    with TemporaryDirectory() as folder, cluster_behind_nginx(Path(folder, "cluster")) as cluster:
        result = Path(folder, "result.json")
        for clients, path in [(clients, path) for clients in (1, MANY) for path in PATHS] * rounds:
            load = ["--clients", str(clients), "--seconds", str(seconds), "--json", result]
            output_of(bench, "put", "--endpoints", cluster.address(path), *load)
            runs[clients, path].append(json.loads(result.read_text()))
    rows = [
        [name, *compared([list(map(figure, runs[clients, path])) for path in PATHS], decimals)]
        for name, clients, figure, decimals in ROWS
    ]
    return (
        f"{table(['in plaintext', *PATHS.values()], rows)}\n\nEach figure is the median of {rounds} rounds."
    )


if __name__ == "__main__":
    publish(NGINX, block(sys.argv[1]))
