"""Mixed work that leaves nothing behind, under which each server's use of resources must level off.

The servers are a copy of the checkout with small caches, which the first third of a run fills. The last third
is compared with the second.
"""

import re
import shutil
import ssl
from collections import defaultdict
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random
from statistics import median

import trio

from clientctl.client import Client
from clientctl.errors import KeyValueError
from tests.seeded_bugs.suite import ROOT
from tests.support.http import get
from tests.torture.cluster import Cluster
from tests.torture.machine import Machine

NODE_FLAGS = ("--auto-compaction-retention", "10s", "--snapshot-count", "200")
SAMPLES = 90
ROUNDS_PER_CONNECTION, PAUSE_S = 4, 2.0
NOISE = {"MiB of memory": 2, "MiB of files": 2, "descriptors": 6, "threads": 4, "tasks": 15}
SMALL_CACHES = (
    ("raftd/core/config.py", "log_cache_bytes: int = 20 * 1024 * 1024", "log_cache_bytes: int = 640 * 1024"),
    ("raftd/store/limits.py", "\nJOURNAL_BYTES: Final = 4 << 20", "\nJOURNAL_BYTES: Final = 128 << 10"),
    ("raftd/store/limits.py", "MAX_JOURNAL_BYTES: Final = 8 << 20", "MAX_JOURNAL_BYTES: Final = 256 << 10"),
    ("raftd/store/limits.py", "scaled(65_536)", "256"),
    ("raftd/kv/mvcc/version_cache.py", "12 * 1024 * 1024", "128 * 1024"),
    ("raftd/kv/limits.py", "session_idle_ms: int = 600_000", "session_idle_ms: int = 60_000"),
    ("raftd/shared/budgets.py", "CACHE_BYTES: Final = BUFFER_BYTES // 8", "CACHE_BYTES: Final = 1 << 20"),
)
"""Each has a file, a text in it, and its replacement."""
LEAK = (
    "raftd/shared/frontend/keepalive_stream.py",
    "        call.on_ready = self.advance\n",
    "        call.on_ready = self.advance\n        globals().setdefault('kept', []).append(b'x' * 400_000)\n",
)


def copy_servers(folder: Path, *, with_leak: bool) -> Path:
    """Return the copy. The leak keeps some memory for each stream of keepalives."""
    for name in ("raftd", "proxyd"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for file, before, after in (*SMALL_CACHES, *[LEAK] * with_leak):
        (folder / file).write_text((folder / file).read_text().replace(before, after))
    return folder


async def soak(cluster: Cluster, seconds: float, seed: int) -> None:
    report, samples = cluster.report, defaultdict(list)
    async with trio.open_nursery() as nursery:
        for machine in cluster.machines:
            nursery.start_soon(_work, cluster, machine, Random(f"{seed} {machine.name}"))
        began = trio.current_time()
        for sample in range(1, SAMPLES + 1):
            await trio.sleep_until(began + sample * seconds / SAMPLES)
            for machine in cluster.machines:
                with suppress(OSError, trio.BrokenResourceError):
                    for measure, value in (await _measure(cluster, machine)).items():
                        samples[machine.name, measure].append(value)
        nursery.cancel_scope.cancel()
    if report.counts["rounds of work"] <= 10 * report.counts["rounds that failed"]:
        report.problems.append("too much of the work has failed")
    if unseen := [it.name for it in cluster.machines if len(samples[it.name, "tasks"]) < SAMPLES // 2]:
        report.problems.append(f"too few samples of {', '.join(unseen)}")
        return
    for (name, measure), values in samples.items():
        third = len(values) // 3
        before, after = median(values[third:-third]), median(values[-third:])
        report.remarks.append(f"{name}: {before:.1f}, then {after:.1f} {measure}")
        if after - before > NOISE[measure]:
            report.problems.append(f"still growing at {report.remarks[-1]}")


async def _measure(cluster: Cluster, machine: Machine) -> dict[str, float]:
    context = ssl.create_default_context(cafile=cluster.tls.cacert)
    context.load_cert_chain(cluster.tls.cert, cluster.tls.key)
    metrics = (await get(machine.address, "/metrics", tls=context)).text
    process = Path(f"/proc/{machine.child.pid}")
    return {
        "MiB of memory": int(re.search(r"RssAnon:\s*(\d+)", (process / "status").read_text())[1]) / 1024,
        "MiB of files": sum(it.stat().st_size for it in (cluster.folder / machine.name).iterdir()) / 2**20,
        "descriptors": len(list((process / "fd").iterdir())),
        "threads": len(list((process / "task").iterdir())),
        "tasks": float(re.search(r"\nraftd_tasks (\S+)", metrics)[1]),
    }


async def _work(cluster: Cluster, machine: Machine, random: Random) -> None:
    names = (f"{machine.name}/{number}" for number in count())
    while True:
        async with cluster.client_of([machine]) as client:
            for _ in range(ROUNDS_PER_CONNECTION):
                try:
                    await _round(client, next(names), random)
                    cluster.report.counts["rounds of work"] += 1
                except KeyValueError:
                    cluster.report.counts["rounds that failed"] += 1
                await trio.sleep(PAUSE_S)


async def _round(client: Client, name: str, random: Random) -> None:
    async with client.watch(f"{name}/key") as watch:
        await client.put(f"{name}/key", bytes(random.randrange(4000)))
        await watch.receive()
    await client.get(name, prefix=True)
    await client.delete(f"{name}/key")
    lease = await client.lease_grant(random.choice([2, 30, 90, 3600, 10**6]))
    await client.put(f"{name}/leased", "", lease=lease.ID)
    await client.lease_keep_alive(lease.ID)
    if lease.TTL > 90:  # the others expire
        await client.lease_revoke(lease.ID)
    async with client.lock(f"{name}/lock"):
        queue = client.queue(f"{name}/queue")
        await queue.put(bytes(random.choice([10, 1000])))
    for fails in (True, False):
        async with queue.take(timeout=10) as job:
            if fails:
                job.retry_after(0)
