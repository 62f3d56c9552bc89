"""Long runs with new random seeds: `make campaign` says for how long. A failure prints its seed and how to
replay it."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import SystemRandom

import pytest

from tests.e2e.processes.stock_clients import differential as cluster
from tests.integration.auth import differential as auth_differential
from tests.raft.simulation.campaign import HistoryFailed, Tally, run_seed
from tests.raft.simulation.mutants import MUTANTS, Mutant
from tests.support.seeds import SEEDS
from tests.unit.kv import differential as state_machine
from tests.unit.kv.etcd import RealEtcd

pytestmark = pytest.mark.campaign

HISTORIES_FOR_EVERY_FAULT = 500
OPERATIONS, CLUSTER_OPERATIONS = 10_000, 2_500
"""The number of operations in one comparison with etcd."""


def new_seeds(seconds: float) -> Iterator[int]:
    """At least one, and new ones until the time is over."""
    end = time.monotonic() + seconds
    yield SystemRandom().randrange(SEEDS)
    while time.monotonic() < end:
        yield SystemRandom().randrange(SEEDS)


@pytest.mark.parametrize("worker", range(2))
def test_new_histories(
    worker: int, campaign_seconds: float, record_property: Callable[[str, object], None]
) -> None:
    tally = Tally()
    for seed in new_seeds(campaign_seconds):
        tally.add(run_seed(seed))
    record_property("simulation", tally.counts())
    if tally.histories >= HISTORIES_FOR_EVERY_FAULT:
        assert not tally.missing(), "these never occurred, so they were not tested"


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_new_histories_catch_a_broken_core(mutant: type[Mutant]) -> None:
    first_seed = SystemRandom().randrange(SEEDS)
    for seed in range(first_seed, first_seed + 4 * mutant.seeds_max):
        try:
            mutant.run_seed(seed)
        except HistoryFailed:
            return
    pytest.fail(f"{mutant.__name__} survived {4 * mutant.seeds_max} seeds from {first_seed} on")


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
