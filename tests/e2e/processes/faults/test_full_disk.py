"""A disk that fills up under load while another member is down: the cluster takes no new data, nobody dies,
and deleting frees space again (hazard 64).

One follower has its data on a small file system in memory. It is mounted in a namespace of that process, and
so goes with it. That member keeps a short log, which would take half of the disk otherwise.
"""

import os
import shutil
from pathlib import Path

import pytest
import trio

from clientctl.client import Client
from clientctl.errors import NotDone
from raftd.shared import errors
from raftd.shared.limits import KIB, MIB
from tests.support.processes.cluster import LocalCluster, running_cluster
from tests.support.waiting import BOUND_S

pytestmark = [pytest.mark.processes, pytest.mark.needs("root", "mount", "unshare")]

DISK_BYTES = 700 * MIB
VALUE_BYTES = 512 * KIB
WRITERS = 8

MOVE_TO_SMALL_DISK = """
set -e
data=$1 size=$2
shift 2
mkdir -m 700 "$data.small"
mount -t tmpfs -o size="$size",mode=700 raftd-test "$data.small"
cp -a "$data/." "$data.small"
mount --bind "$data.small" "$data"
RAFTD_SNAPSHOT_COUNT=20 exec "$@"
"""


async def move_to_small_disk(cluster: LocalCluster, name: str) -> None:
    unshare, shell = shutil.which("unshare"), shutil.which("sh")
    assert unshare is not None
    assert shell is not None
    script = (shell, "-c", MOVE_TO_SMALL_DISK, "sh", str(cluster.directory / name), str(DISK_BYTES))
    await cluster.kill(name)
    await cluster.restart(name, prefix=(unshare, "--mount", "--propagation", "private", *script))


def free_bytes(cluster: LocalCluster, name: str) -> int:
    """Free on the disk that this process sees."""
    found = os.statvfs(f"/proc/{cluster.process(name).pid}/root{cluster.directory / name}")
    assert found.f_blocks * found.f_frsize == DISK_BYTES
    return found.f_bavail * found.f_frsize


async def fill(client: Client, prefix: str) -> int:
    """Put new keys until each writer is refused. Return how many were done."""
    done = 0
    refusals = []

    async def write(writer: int) -> None:
        nonlocal done
        for number in range(DISK_BYTES // VALUE_BYTES):
            try:
                await client.put(f"{prefix}/{writer}/{number}", os.urandom(VALUE_BYTES))
            except NotDone as refused:
                refusals.append((refused.code, refused.text))
                return
            done += 1

    async with trio.open_nursery() as nursery:
        for writer in range(WRITERS):
            nursery.start_soon(write, writer)
    assert refusals == [errors.NO_SPACE] * WRITERS
    return done


async def until_taken(client: Client, key: str) -> None:
    """Put a key, as soon as that is possible."""
    with trio.fail_after(BOUND_S):
        while True:
            try:
                await client.put(key, "v")
            except NotDone:
                await trio.sleep(0.05)
            else:
                return


async def test_a_disk_fills_up_under_load(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        small, down = (name for name in cluster.names if name != leader)
        await move_to_small_disk(cluster, small)
        await cluster.kill(down)
        pids = [process.pid for process in cluster.record.processes]
        async with cluster.client("p1") as client:
            await until_taken(client, "kept")
            for prefix in ("first", "second"):
                done = await fill(client, prefix)
                assert done * VALUE_BYTES > DISK_BYTES // 2
                assert free_bytes(cluster, small) > DISK_BYTES // 16
                status = await client.status(cluster.address("p1"))
                assert [text.partition(" ")[2] for text in status.errors] == ["alarm:NOSPACE "]
                assert (await client.get("kept")).kvs[0].value == b"v"
                assert (await client.get(prefix, prefix=True, count_only=True)).count == done
                deleted = await client.delete(prefix, prefix=True)
                assert deleted.deleted == done
                await client.compact(deleted.header.revision)
                await until_taken(client, "again")
        assert [process.pid for process in cluster.record.processes] == pids
        assert [await cluster.terminate(name) for name in (leader, small)] == [0, 0]
