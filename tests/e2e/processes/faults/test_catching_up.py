"""A member that has fallen behind the others' logs gets a snapshot from the leader, even if processes are
killed meanwhile.

`make campaign` kills more often.
"""

import shutil
from collections.abc import Awaitable
from pathlib import Path

import pytest
import trio

from tests.support.processes.cluster import LocalCluster, running_cluster
from tests.support.processes.commands import until_dead, until_text
from tests.support.processes.load import Load
from tests.support.waiting import ELECTION_TIMEOUT_MS, until

pytestmark = pytest.mark.processes

KEPT_ENTRIES = 20
PUTS = 34
VALUE = bytes(1_000_000)
"""All puts together take more than what a leader has of the log in memory."""
SMALL_PUTS = 100
"""The log is trimmed by many entries at a time: with so many more all large ones go."""
LAST_PUTS = 6
"""So many large ones make the log's database show that."""

PAUSE_S = 0.25
"""Limits the load to 128 puts a second."""
ROUNDS = 8
ROUNDS_OF_A_CLUSTER = 20
"""After them a new cluster begins, because snapshots grow with all that is written meanwhile."""
MOMENTS = ("write", "fdatasync", "pread64", "pwrite64", "unlink", "fsync", "rename")
"""System calls at which the member is killed: while it fetches, checks and installs the data."""


async def fall_behind(cluster: LocalCluster, name: str) -> None:
    """Kill a follower, and write more than the others' logs keep."""
    await cluster.kill(name)
    async with cluster.client("p1") as client:
        for number in range(PUTS):
            await client.put(f"large/{number % 10}", VALUE)
        for number in range(SMALL_PUTS):
            put = await client.put("small", str(number))
        await client.compact(put.header.revision)
        for number in range(LAST_PUTS):
            await client.put(f"large/{number}", VALUE)


async def until_equal(cluster: LocalCluster, name: str) -> None:
    """Wait until the member has all that is committed, and compare it with the leader's."""
    leader = await cluster.leader()
    async with cluster.client(leader) as client:
        revision = (await client.put("mark", "x")).header.revision

    async def has_caught_up() -> bool:
        status = await cluster.status(name)
        return status is not None and status.header.revision >= revision

    await until(has_caught_up)
    hashes = []
    for each in (leader, name):
        async with cluster.client(each) as client:
            hashes.append((await client.hash_kv(cluster.address(each), revision=revision)).hash)
    assert hashes[0] == hashes[1]


def took_up_snapshots(cluster: LocalCluster, name: str) -> int:
    return cluster.log(name).count("restarting from the snapshot")


@pytest.fixture(autouse=True)
def short_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTD_SNAPSHOT_COUNT", str(KEPT_ENTRIES))


async def test_keys_leases_and_sessions_are_there(tmp_path: Path) -> None:
    """No election is caused by it, and the member may lead afterwards."""
    async with running_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        name = next(name for name in cluster.names if name != leader)
        load = Load(cluster.address("p1"), "load")
        async with cluster.client("p1") as client:
            lease = await client.lease_grant(600)
            await client.put("leased", "x", lease=lease.ID)
        async with load.running():
            await load.until_acknowledged(5)
            await fall_behind(cluster, name)
            term = (await cluster.status(leader)).raftTerm
            await cluster.restart(name)
            await until_equal(cluster, name)
            await load.until_acknowledged(40)
        assert took_up_snapshots(cluster, name) == 1
        assert (await cluster.status(leader)).raftTerm == term
        assert load.refused == 0
        await cluster.kill(leader)
        await load.check(cluster.address("p1"))
        await load.check(cluster.address(name), serializable=True)
        async with cluster.client(name) as client:
            left = await client.lease_time_to_live(lease.ID, keys=True)
            assert list(left.keys) == [b"leased"]
            assert 0 < left.TTL <= 600 + ELECTION_TIMEOUT_MS / 1000, "a new leader adds an election timeout"


async def test_killed_again_and_again(tmp_path: Path, kills: int | None) -> None:
    """Either the member is killed at a system call, or the sending leader is. In the end all members have all
    data."""
    rounds = range(kills or ROUNDS)
    for first in rounds[::ROUNDS_OF_A_CLUSTER]:
        await kill_often(tmp_path / f"{first}", rounds[first : first + ROUNDS_OF_A_CLUSTER])


async def kill_often(directory: Path, rounds: range) -> None:
    strace = shutil.which("strace")
    async with running_cluster(directory) as cluster:
        load = Load(cluster.address("p1"), "load", pause_s=PAUSE_S)
        async with load.running():
            for number in rounds:
                leader = await cluster.leader()
                name = [name for name in cluster.names if name != leader][number % 2]
                await fall_behind(cluster, name)
                if strace is None or number % 4 == 3:
                    start = len(cluster.log(name))
                    await cluster.restart(name, wait=False)
                    log = Path(cluster.process(name).log)
                    await first_of(until_text(log, "fetching a snapshot", start), until_equal(cluster, name))
                    await cluster.kill(leader)
                    await cluster.restart(leader)
                else:
                    await restart_and_die(cluster, name, strace, number)
                    await cluster.restart(name)
                await until_equal(cluster, name)
        for name in cluster.names:
            await load.check(cluster.address(name))
        assert sum(took_up_snapshots(cluster, name) for name in cluster.names) >= len(rounds) // 4
    shutil.rmtree(directory)


async def restart_and_die(cluster: LocalCluster, name: str, strace: str, number: int) -> None:
    """Restart the member repeatedly, killing it at a later system call each time, until it has caught up."""
    system_call = MOMENTS[number % len(MOMENTS)]
    nth = 1 + number // len(MOMENTS) * 3
    prefix = (strace, "-D", "-f", "--seccomp-bpf", "-qq", "-o", str(cluster.directory / f"{name}.strace"))
    inject = f"inject={system_call}:signal=KILL:when={nth}"
    await cluster.restart(name, prefix=(*prefix, "-e", f"trace={system_call}", "-e", inject), wait=False)
    await first_of(until_dead(cluster.process(name).pid), until_equal(cluster, name))
    await cluster.kill(name)


async def first_of(*waits: Awaitable[None]) -> None:
    """Wait until one of them has ended."""

    async def end_all(wait: Awaitable[None]) -> None:
        await wait
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for wait in waits:
            nursery.start_soon(end_all, wait)
