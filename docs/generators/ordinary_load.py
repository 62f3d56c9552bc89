"""Measures the latency of one member of raftd and one of etcd far below their peaks, for the README.

The arguments are the folder of raftd's programs, and etcdload. etcd comes from the PATH.
"""

import json
import subprocess
import sys
import textwrap
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import trio

from bench.clusters import etcd
from bench.clusters.slow_syncs import delaying_prefix
from bench.generator import preload
from bench.generator.workload import Workload
from docs.generators.figures import LINE_WIDTH, ORDINARY_LOAD, README, compared, fill
from docs.generators.large_store import running, single_member
from docs.generators.markup import table
from docs.generators.reference import ROOT
from raftd.shared.ports import PortGuard

KEYS, RATE, ROUNDS = 100_000, 1000, 3
REST_S, SECONDS = 12, 22
"""raftd flushes within ten seconds. So the rest ends the work of the preload, and a run includes two
flushes."""
SYNC_DELAYS_MS = (0, 2)
FIGURES = {"median": "p50_ms", "p99": "p99_ms"}


def measure(server, etcdload, sync_delay_ms, keys, rest_s, seconds):
    """Run the load on a new member, and return etcdload's result."""
    with TemporaryDirectory() as folder, closing(PortGuard()) as guard:
        argv, address = single_member(server, folder, guard)
        with running([*delaying_prefix(sync_delay_ms), *argv], address):
            workload = Workload("put", (address,), seconds=seconds, key_space=keys)
            trio.run(preload.fill, workload, None, lambda index: b"key%08d" % index)
            time.sleep(rest_s)
            load = f"-clients 64 -conns 4 -keys {keys} -random -poisson -rate {RATE} -seconds {seconds}"
            result = json.loads(subprocess.check_output([etcdload, "-endpoints", address, *load.split()]))
    assert not result["errors"], f"puts have failed on {server}: {result['errors']}"
    return result


def block(raftd, etcdload, keys=KEYS, rounds=ROUNDS, rest_s=REST_S, seconds=SECONDS):
    servers = etcd.find(), raftd
    rows = []
    for delay_ms in SYNC_DELAYS_MS:
        results = defaultdict(list)
        for server in servers * rounds:
            results[server].append(measure(server, etcdload, delay_ms, keys, rest_s, seconds))
        disk = f"syncs delayed by {delay_ms} ms" if delay_ms else "fast disk"
        for name, figure in FIGURES.items():
            theirs, ours = ([result[figure] for result in results[server]] for server in servers)
            ratio = median(our / their for our, their in zip(ours, theirs, strict=True))
            etcd_cell, raftd_cell = compared([theirs, ours], decimals=1)
            rows.append([f"{name} write latency in ms, {disk}", etcd_cell, f"{raftd_cell}, {ratio:.2f}×"])
    conditions = (
        f"Here a single member has a core to itself, and is called directly, in plaintext. The puts arrive "
        f"at random times, and overwrite random ones of {keys:,} keys. Each figure is the median of {rounds} "
        f"runs of {seconds} s, with their range in parentheses."
    )
    shown = table([f"at {RATE:,} puts per second", "etcd", "raftd"], rows)
    return f"{shown}\n\n{textwrap.fill(conditions, LINE_WIDTH)}"


def main(programs, etcdload):
    measured = block(Path(programs, "raftd"), etcdload)
    fill(ROOT / README, ORDINARY_LOAD, measured)
    print(measured)


if __name__ == "__main__":
    main(*sys.argv[1:])
