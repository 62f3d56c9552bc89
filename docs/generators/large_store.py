"""Measures one member of raftd and one of etcd with millions of keys, for the benchmarks page.

The argument is the folder of raftd's programs. etcd, etcdctl and etcdutl come from the PATH.
"""

import os
import shutil
import subprocess
import sys
import textwrap
import time
from collections import defaultdict
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import trio

from bench.clusters import etcd
from bench.clusters.usage import memory
from docs.generators.command_times import output_of
from docs.generators.figures import LARGE_STORE, LINE_WIDTH, publish
from docs.generators.markup import table
from raftd.shared.ports import PortGuard
from raftd.shared.transport.client.channel import connect
from tests.support import large_requests
from tests.support.waiting import BOUND_S

KEYS, ROUNDS = 4_000_000, 3
POLL_S = 0.02
SAMPLE_S = 0.25
"""A sample of a large process's memory takes milliseconds, which would slow down what is timed."""


def single_member(server, folder, guard):
    """Return the command that starts raftd or etcd as a cluster of one, and its address for clients."""
    address, peer = (f"127.0.0.1:{guard.take_free()}" for _ in range(2))
    argv = [server, "--name=n1", f"--data-dir={folder}/data", f"--initial-cluster=n1=http://{peer}"]
    argv += [f"--{kind}-client-urls=http://{address}" for kind in ("listen", "advertise")]
    argv += [f"--{kind}-peer-urls=http://{peer}" for kind in ("listen", "initial-advertise")]
    return argv, address


@contextmanager
def running(argv, address):
    """Yield a server's process id once it has served a linearizable read, and stop it afterwards."""
    with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as server:
        try:
            deadline = time.monotonic() + BOUND_S
            while not serves_reads(address):
                assert server.poll() is None, f"{argv[0]} has exited"
                assert time.monotonic() < deadline, f"{argv[0]} does not serve"
                time.sleep(POLL_S)
            yield server.pid
        finally:
            server.terminate()


def serves_reads(address):
    try:
        return bool(large_requests.post(address, "kv/range", {"key": "aw=="}))
    except OSError, AssertionError:
        return False


async def write_keys(address, keys):
    async with connect(address) as channel:
        await large_requests.fill(channel, keys, lease=0)


def cost_of(*argv):
    """Run a command, and return its seconds and the most MiB that it has allocated."""
    began, most_bytes = time.monotonic(), 0
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as command:
        while command.poll() is None:
            most_bytes = max(most_bytes, memory(command.pid)["anonymous_bytes"] or 0)
            with suppress(subprocess.TimeoutExpired):
                command.wait(SAMPLE_S)
    assert command.returncode == 0, f"{argv} has failed"
    return time.monotonic() - began, most_bytes >> 20


def measure(server, restorer, keys):
    """Return the samples of each row."""
    samples = defaultdict(list)
    with TemporaryDirectory() as folder, closing(PortGuard()) as guard:
        argv, address = single_member(server, folder, guard)
        snapshot, restored = Path(folder, "snapshot.db"), Path(folder, "restored")
        with running(argv, address) as pid:
            began = time.monotonic()
            trio.run(write_keys, address, keys)
            samples["s to write the keys"].append(time.monotonic() - began)
            samples["MiB allocated after the writes"].append(memory(pid)["anonymous_bytes"] >> 20)
        for _ in range(ROUNDS):
            began = time.monotonic()
            with running(argv, address) as pid:
                restart_s = time.monotonic() - began
                samples["MiB allocated after a restart"].append(memory(pid)["anonymous_bytes"] >> 20)
                samples["s from a restart to the first read"].append(restart_s)
                save_s, _ = cost_of("etcdctl", f"--endpoints={address}", "snapshot", "save", snapshot)
                samples["s to save a snapshot"].append(save_s)
            restore_s, restore_mib = cost_of(
                restorer, "snapshot", "restore", snapshot, f"--data-dir={restored}"
            )
            samples["s to restore it"].append(restore_s)
            samples["MiB allocated by the restore"].append(restore_mib)
            shutil.rmtree(restored)
    return samples


def cell(samples):
    shown = "{:,}" if isinstance(samples[0], int) else "{:.1f}"
    middle, lowest, highest = (shown.format(pick(samples)) for pick in (median, min, max))
    return middle if lowest == highest else f"{middle} ({lowest}\N{EN DASH}{highest})"


def main(programs, keys=KEYS):
    raftd, clientctl = Path(programs, "raftd"), Path(programs, "clientctl")
    release, python = output_of(raftd, "--version").splitlines()
    load = os.getloadavg()[0]
    theirs, ours = measure(etcd.find(), "etcdutl", keys), measure(raftd, clientctl, keys)
    rows = [[row, cell(theirs[row]), cell(ours[row])] for row in ours]
    conditions = (
        f"The keys were written once, and the rest was repeated {ROUNDS} times, with etcd "
        f"{etcd.version(etcd.find())} and {release} on "
        f"{python}. The machine had a load average of {load:.1f} before."
    )
    block = f"{table([f'{keys:,} keys', 'etcd', 'raftd'], rows)}\n\n{textwrap.fill(conditions, LINE_WIDTH)}"
    publish(LARGE_STORE, block)


if __name__ == "__main__":
    main(sys.argv[1])
