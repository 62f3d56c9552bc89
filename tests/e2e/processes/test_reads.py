"""Reads go to the followers, and `clientctl endpoint status -w json` shows it."""

import json

import pytest

from clientctl.client import Client
from tests.support.http import get
from tests.support.processes.cluster import LocalCluster
from tests.support.processes.commands import run_python
from tests.support.waiting import BOUND_S, until

pytestmark = pytest.mark.processes

GETS = 300


async def reads_served(cluster: LocalCluster) -> dict[str, int]:
    endpoints = ",".join(cluster.address(name) for name in cluster.names)
    ended = await run_python("clientctl", "--endpoints", endpoints, "endpoint", "status", "-w", "json")
    assert (ended.status, ended.stderr) == (0, "")
    answers = json.loads(ended.stdout)
    return {
        name: answer["Counters"]["reads_served"] for name, answer in zip(cluster.names, answers, strict=True)
    }


async def test_followers_serve_nine_gets_of_ten(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default the proxy also weighs round trips, which a busy machine distorts. That choice, and the turns
    among the followers, are tested in simulated time in tests/unit/proxyd/test_nearest.py and
    test_reads.py."""
    monkeypatch.setenv("PROXYD_READ_FROM", "followers")
    await cluster.kill("p1")
    await cluster.restart("p1")
    leader = await cluster.leader()
    async with cluster.client("p1") as client:
        await client.put(b"read", b"often")
        await until(lambda: proxy_reads_at_a_follower(cluster))
        before = await reads_served(cluster)
        for _ in range(GETS):
            assert (await client.get(b"read")).kvs[0].value == b"often"
    after = await reads_served(cluster)
    served = {name: after[name] - before[name] for name in cluster.names}
    assert sum(served.values()) >= GETS
    assert served[leader] <= 0.1 * sum(served.values())


async def proxy_reads_at_a_follower(cluster: LocalCluster) -> bool:
    members = json.loads((await get(cluster.address("p1"), "/status.json")).text)["members"]
    return any(member["is_nearest"] and member["role"] == "follower" for member in members)


async def test_gets_continue_while_a_follower_dies(cluster: LocalCluster) -> None:
    leader = await cluster.leader()
    victim = next(name for name in cluster.names if name != leader)
    async with Client([cluster.address("p1")], timeout=BOUND_S) as client:
        await client.put(b"read", b"always")
        for number in range(GETS):
            if number == GETS // 3:
                await cluster.kill(victim)
            assert (await client.get(b"read")).kvs[0].value == b"always"
    await cluster.restart(victim)
    await cluster.until_serving()
