"""Debian's stock `etcdctl check perf` of the smallest load: 150 puts per second for a minute."""

import pytest
import trio

from tests.processes.cluster import Ended, LocalCluster, run

pytestmark = [pytest.mark.processes, pytest.mark.needs("etcdctl")]


async def test_check_perf(cluster: LocalCluster) -> None:
    """At the proxy and at a follower at the same time. Whether it is quick enough is judged where nothing
    else runs; here nothing may fail, and all of it must be cleaned up."""
    leader = await cluster.leader()
    follower = next(name for name in cluster.names if name != leader)
    done: dict[str, Ended] = {}

    async def check(server: str) -> None:
        argv = ["etcdctl", "--endpoints", cluster.address(server), "check", "perf", "--load", "s"]
        prefix = f"check-perf-{server}/"
        done[server] = await run(*argv, "--prefix", prefix, environ={"ETCDCTL_API": "3"})
        left = await run(*argv[:3], "get", prefix, "--prefix", environ={"ETCDCTL_API": "3"})
        assert left.stdout == ""

    async with trio.open_nursery() as nursery:
        nursery.start_soon(check, "p1")
        nursery.start_soon(check, follower)
    for server, ended in done.items():
        assert "Throughput" in ended.stdout, (server, ended)
        assert "ERROR" not in ended.stdout + ended.stderr, (server, ended)
        assert "too many errors" not in ended.stdout, (server, ended)
