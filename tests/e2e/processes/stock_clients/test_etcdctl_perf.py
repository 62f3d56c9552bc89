"""Debian's stock `etcdctl check perf` of the smallest load: 150 puts per second for a minute."""

import re

import pytest
import trio

from tests.support.processes.cluster import LocalCluster
from tests.support.processes.etcdctl import Etcdctl

pytestmark = [pytest.mark.processes, pytest.mark.needs("etcdctl")]


DURATION_S = 59
"""A little less than the check's minute."""


async def test_check_perf(cluster: LocalCluster) -> None:
    """At the proxy and at a follower at the same time. Whether it is fast enough is for the benchmarks. Here
    no put may fail, each put that etcdctl counts must have been executed, and all keys must be deleted."""
    follower, _ = await cluster.followers()
    rates = []

    async def check(etcdctl: Etcdctl) -> None:
        ended = await etcdctl.run("check", "perf", "--load", "s", "--prefix", etcdctl.prefix)
        assert "ERROR" not in ended.stdout + ended.stderr, ended
        assert "too many errors" not in ended.stdout, ended
        assert "Throughput" in ended.stdout, ended.stderr
        (rounded_up,) = re.findall(r"Throughput \D+(\d+) writes/s", ended.stdout)
        rates.append(int(rounded_up) - 1)
        assert await etcdctl("get", "~", "--prefix") == ""

    async with trio.open_nursery() as nursery:
        for server in ("p1", follower):
            nursery.start_soon(check, Etcdctl(cluster, server, "check-perf"))
    async with cluster.client("p1") as client:
        revision = (await client.get("k")).header.revision
    assert min(rates) > 0
    assert revision >= DURATION_S * sum(rates)
