"""SIGTERM under load: the process ends with status 0, and no write fails.

A server that needs more than its grace period of 5 s ends with status 1. How long a stop takes, and that a
leader has a successor by then, is judged in simulated time (tests/full_stack/stories/stops.txt).
"""

import pytest

from tests.support.processes.cluster import LocalCluster
from tests.support.processes.load import Load

pytestmark = pytest.mark.processes

PUTS_BETWEEN = 30


async def test_leaders_stop_and_no_write_is_refused(cluster: LocalCluster) -> None:
    load = Load(cluster.address("p1"), "leaders")
    async with load.running():
        for _ in range(4):
            await load.until_acknowledged(max(load.per_writer) + PUTS_BETWEEN)
            leader = await cluster.leader()
            assert await cluster.terminate(leader) == 0, cluster.log(leader)
            await cluster.restart(leader)
    await load.check(cluster.address("p1"))
    assert load.refused == 0


async def test_a_proxy_drains(cluster: LocalCluster) -> None:
    load = Load(cluster.address("p1"), "proxy")
    async with load.running():
        await load.until_acknowledged(PUTS_BETWEEN)
        assert await cluster.terminate("p1") == 0, cluster.log("p1")
        await cluster.restart("p1", wait=False)
        await load.until_acknowledged(max(load.per_writer) + PUTS_BETWEEN)
    await load.check(cluster.address("p1"))
