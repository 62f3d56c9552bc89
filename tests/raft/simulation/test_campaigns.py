"""Long runs with new random seeds: `make campaign` says for how long. A failure prints its seed and how to
replay it."""

from collections.abc import Callable
from random import SystemRandom

import pytest

from tests.raft.simulation.bugs import BUGS, Bug
from tests.raft.simulation.campaign import HistoryFailed, Tally, run_seed
from tests.support.seeds import SEEDS, new_seeds

pytestmark = pytest.mark.campaign

HISTORIES_FOR_EVERY_FAULT = 500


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


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.__name__)
def test_new_histories_catch_a_broken_core(bug: type[Bug]) -> None:
    first_seed = SystemRandom().randrange(SEEDS)
    for seed in range(first_seed, first_seed + 4 * bug.seeds_max):
        try:
            bug.run_seed(seed)
        except HistoryFailed:
            return
    pytest.fail(f"{bug.__name__} survived {4 * bug.seeds_max} seeds from {first_seed} on")
