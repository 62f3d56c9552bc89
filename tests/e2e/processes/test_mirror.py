"""`clientctl make-mirror` between a real etcd and a cluster, both ways, while each loses a server."""

import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from bench.clusters import process
from clientctl.client import Client
from clientctl.errors import KeyValueError
from tests.support.processes.cluster import LocalCluster
from tests.support.processes.real_etcd import free_ports, start_etcd, until_it_serves
from tests.support.waiting import BOUND_S, until

pytestmark = [pytest.mark.processes, pytest.mark.needs("etcd")]


class SingleEtcd:
    """An etcd that can be killed, and started again on its data."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._ports = free_ports(2)
        self._process, self.endpoint = start_etcd(directory, self._ports)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    async def restart(self) -> None:
        self.kill()
        self._process, _ = start_etcd(self._directory, self._ports)
        await until_it_serves(self.endpoint)


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[SingleEtcd]:
    started = SingleEtcd(tmp_path)
    yield started
    started.kill()


@asynccontextmanager
async def mirroring(source: str, destination: str, prefix: str, log: Path) -> AsyncIterator[None]:
    """Run make-mirror, and interrupt it at the end."""
    argv = [sys.executable, "-m", "clientctl", "--endpoints", source]
    child: subprocess.Popen[bytes] = process.start(
        [*argv, "make-mirror", destination, "--prefix", prefix], log
    )
    try:
        yield
        child.send_signal(signal.SIGINT)
        with trio.fail_after(BOUND_S):
            assert await process.wait(child) == 130
        assert "to resume, start again with --rev" in log.read_text()
    finally:
        child.kill()


async def contents(endpoint: str, prefix: str) -> dict[bytes, tuple[bytes, int]]:
    """Value and version of each key: the version counts the changes."""
    async with Client([endpoint], timeout=BOUND_S) as client:
        reply = await client.get(prefix, prefix=True)
    return {pair.key: (pair.value, pair.version) for pair in reply.kvs}


@pytest.mark.parametrize("source_is", ["etcd", "cluster"])
async def test_nothing_is_missed_or_repeated(
    cluster: LocalCluster, etcd: SingleEtcd, source_is: str, tmp_path: Path
) -> None:
    prefix = f"mirror-of-{source_is}/"
    places = (etcd.endpoint, cluster.address("p1"))
    source, destination = places if source_is == "etcd" else places[::-1]
    await until_it_serves(etcd.endpoint)
    is_over = trio.Event()

    async def write(client: Client, writer: int) -> None:
        number = 0
        while not is_over.is_set():
            number += 1
            key = f"{prefix}{writer}/{number % 7}"
            try:
                if number % 5:
                    await client.put(key, str(number))
                else:
                    await client.delete(key)
            except KeyValueError:
                continue  # done or not, the mirror shows what the source has

    async with Client([source], timeout=BOUND_S) as client, trio.open_nursery() as nursery:
        for key in range(300):
            nursery.start_soon(client.put, f"{prefix}before/{key}", "v")
        async with mirroring(source, destination, prefix, tmp_path / "mirror.log"):
            for writer in range(4):
                nursery.start_soon(write, client, writer)
            await until(lambda: contents(destination, f"{prefix}0/"))
            await etcd.restart()
            leader = await cluster.leader()
            await cluster.kill(leader)
            await cluster.restart(leader)
            is_over.set()

            async def is_mirrored() -> bool:
                return await contents(source, prefix) == await contents(destination, prefix)

            await until(is_mirrored)
