"""The library's locks, leases and elections on a real cluster."""

import pytest
import trio

from clientctl.client import Client
from clientctl.errors import LeaseLost
from tests.support.processes.cluster import LocalCluster
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.processes


async def test_a_lock_outlives_the_leader_and_is_held_by_one(cluster: LocalCluster) -> None:
    inside: list[int] = []
    tokens: list[int] = []
    nodes = [cluster.address(name) for name in cluster.names]

    async def contend(number: int) -> None:
        async with Client(nodes, timeout=BOUND_S) as client:
            for _ in range(3):
                async with client.lock("contended", ttl=BOUND_S) as lock:
                    inside.append(number)
                    tokens.append(lock.revision)
                    assert inside == [number]
                    if len(tokens) == 4:
                        leader = await cluster.leader()
                        await cluster.kill(leader)
                        await client.get("anything", timeout=BOUND_S)
                        await cluster.restart(leader)
                    assert not lock.lease.lost
                    assert inside == [number]
                    inside.remove(number)

    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(contend, number)
    assert len(tokens) == 9
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("name", ["n1", "n2", "n3", "p1"])
async def test_everything_of_leases_through_each_process(cluster: LocalCluster, name: str) -> None:
    async def outlive(client: Client) -> None:
        async with client.lease(60) as lease:
            await client.put("leased", "v", lease=lease.id)
            left = await client.lease_time_to_live(lease.id, keys=True)
            assert (left.grantedTTL, list(left.keys)) == (60, [b"leased"])
            assert (await client.lease_keep_alive(lease.id)).TTL == 60
            assert lease.id in [one.ID for one in (await client.leases()).leases]
            async with client.watch("leased") as watch:
                await client.lease_revoke(lease.id)
                assert (await watch.__anext__()).type == 1
            assert (await client.lease_keep_alive(lease.id)).TTL == 0
            await client.put("leased", "v", ttl=60)
            await client.delete("leased")
            raise LeaseLost(5, "done")

    with trio.fail_after(BOUND_S):
        async with cluster.client(name) as client:
            with pytest.raises(LeaseLost, match="done"):
                await outlive(client)


async def test_an_election_changes_hands(cluster: LocalCluster) -> None:
    async with cluster.client("p1") as client, cluster.client("n1") as elsewhere:
        with elsewhere.election("office").observe() as observation:
            for value in (b"first", b"second"):
                async with client.election("office").campaign(value) as leadership:
                    assert (await observation.__anext__()).value == value
                    await leadership.proclaim(value + b" again")
                    assert (await observation.__anext__()).value == value + b" again"
        assert await elsewhere.election("office").leader() is None
