"""All nodes lose their power at once, under load, on real file systems. `make torture` runs this."""

import os
import signal
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest
import trio

from tests.e2e.torture.file_system import Cut, new_file_system
from tests.e2e.torture.hardware import Hardware, build_library
from tests.support.processes.cluster import running_cluster
from tests.support.processes.load import Load
from tests.support.waiting import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.needs("root", "mount", "mkfs.ext4", "mkfs.xfs", "gcc"),
]
NODES = ("n1", "n2", "n3")
ROUNDS = 2
"""Of each kind of cut. Every cut starts from what the one before has left."""
MOST_PUTS_PER_WRITER = 400
LOG_LINES = 20


@pytest.fixture(params=["ext4", "xfs"])
def disks(request, tmp_path):
    with ExitStack() as stack:
        yield [stack.enter_context(new_file_system(request.param, tmp_path / name)) for name in NODES]
    for log in sorted(tmp_path.glob("n*.log")):  # pytest shows this after a failure
        print(log.name, *log.read_text().splitlines()[-LOG_LINES:], sep="\n")


def is_frozen(pid):
    states = (path.read_text().rpartition(") ")[2][0] for path in Path(f"/proc/{pid}/task").glob("*/stat"))
    return set(states) == {"T"}


async def cut_power(cluster, disks, cut, random):
    """The nodes are frozen first, so that none sees its disk fail."""
    pids = [node.pid for node in cluster.record.nodes]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)

    async def are_frozen():
        return all(map(is_frozen, pids))

    await until(are_frozen)
    for disk in disks:
        disk.cut_power(cut, random)
    await cluster.kill(*NODES)
    for disk in disks:
        await trio.to_thread.run_sync(disk.recover)


async def test_every_acknowledged_write_survives(tmp_path, disks):
    random, loads = Random(), []
    async with running_cluster(tmp_path, proxies=0) as cluster:
        assert [Path(node.data_dir) for node in cluster.record.nodes] == [disk.path for disk in disks]
        for number, cut in enumerate(ROUNDS * list(Cut)):
            loads.append(Load(cluster.address(await cluster.leader()), f"cut{number}"))
            async with loads[-1].running():
                await loads[-1].until_acknowledged(random.randint(1, MOST_PUTS_PER_WRITER))
                await cut_power(cluster, disks, cut, random)
            await cluster.restart(*NODES)
            for name in NODES:
                for load in loads:
                    await load.check(cluster.address(name))
                assert "damage" not in cluster.log(name)


async def test_the_cut_loses_writes_that_were_not_synced(tmp_path, disks):
    """The control. The preloaded library records syncs instead of executing them."""
    library = build_library(tmp_path)
    async with running_cluster(tmp_path, proxies=0) as cluster:
        await cluster.kill(*NODES, sent=signal.SIGTERM)
        for name, disk in zip(NODES, disks, strict=True):
            disk.sync()
            await cluster.restart(name, prefix=Hardware(library, disk.path).prefix, wait=False)
        await cluster.until_serving()
        load = Load(cluster.address(await cluster.leader()), "unsynced")
        async with load.running():
            await load.until_acknowledged(10)
            await cut_power(cluster, disks, Cut.NOTHING, Random())
        await cluster.restart(*NODES)
        with pytest.raises(AssertionError, match="acknowledged puts are not there"):
            await load.check(cluster.address("n1"))
