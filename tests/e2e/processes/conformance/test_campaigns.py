"""Random operations on raftd and on a real etcd, with new seeds: `make campaign` says for how long."""

from pathlib import Path

import pytest

from tests.e2e.processes.stock_clients import differential as cluster
from tests.integration.auth import differential as auth_differential
from tests.support.seeds import new_seeds
from tests.unit.kv import differential as state_machine
from tests.unit.kv.etcd import RealEtcd

pytestmark = pytest.mark.campaign

OPERATIONS, CLUSTER_OPERATIONS = 10_000, 2_500
"""The number of operations in one comparison with etcd."""


@pytest.mark.needs("etcd")
def test_the_state_machine_replies_like_etcd(campaign_seconds: float) -> None:
    for seed in new_seeds(campaign_seconds):
        with RealEtcd() as etcd:
            run = state_machine.Differential(etcd, seed)
            run.run(OPERATIONS)
            run.compare_history(max(1, (run.revision - run.compacted) // 100))


@pytest.mark.needs("etcd")
async def test_a_cluster_replies_like_etcd(tmp_path: Path, campaign_seconds: float) -> None:
    for number, seed in enumerate(new_seeds(campaign_seconds)):
        directory = tmp_path / str(number)
        directory.mkdir()
        async with cluster.both(directory) as (ours, etcd):
            await cluster.Differential(ours, etcd, seed).run(CLUSTER_OPERATIONS)


@pytest.mark.needs("etcd")
async def test_permissions_are_those_of_etcd(tmp_path: Path, campaign_seconds: float) -> None:
    for number, seed in enumerate(new_seeds(campaign_seconds)):
        await auth_differential.compare(tmp_path / str(number), seed, OPERATIONS)
