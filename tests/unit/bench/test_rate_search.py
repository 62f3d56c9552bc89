"""The search for the sustainable rate, against servers of known capacity."""

import math

import pytest

from bench.config import RATE_MAX, SEARCH_BACKOFFS, SEARCH_PROBES_MAX, SEARCH_RATE_MIN
from bench.generator.workload import Workload
from bench.live.measurement import _has_kept_up
from bench.live.rate_search import RateSearch


class Server:
    """It takes `burst` in a probe, and `capacity` in a long run. The probes numbered in `hiccups` fail."""

    def __init__(self, capacity, burst=None, hiccups=()):
        self.capacity, self.burst, self.hiccups = capacity, burst or capacity, hiccups
        self.probed, self.confirmed = [], []

    async def probe(self, rate):
        self.probed.append(rate)
        return rate <= self.burst and len(self.probed) not in self.hiccups

    async def confirm(self, rate):
        self.confirmed.append(rate)
        return rate <= self.capacity

    async def search(self, guess, rate_max=RATE_MAX):
        return await RateSearch(self.probe, self.confirm, lambda: rate_max).run(guess)


@pytest.mark.parametrize("capacity", [25, 333, 7360, 123_456])
@pytest.mark.parametrize("guess_share", [0.3, 0.5, 0.9, 1, 1.1, 2])
async def test_it_finds_the_capacity_within_a_tenth(capacity, guess_share):
    assert 0.9 * capacity <= await Server(capacity).search(guess_share * capacity) <= capacity


@pytest.mark.parametrize("hiccup", [1, 2, 3])
async def test_one_hiccup_does_not_lower_the_result(hiccup):
    assert await Server(1000, hiccups=[hiccup]).search(600) >= 900


@pytest.mark.parametrize("burst", [1050, 1200, 2000])
async def test_a_rate_that_holds_only_briefly_is_not_the_result(burst):
    server = Server(1000, burst)
    assert await server.search(1000) == server.confirmed[-1] <= 1000


@pytest.mark.parametrize("guess", [0, 500, RATE_MAX])
async def test_it_gives_up_only_after_the_lowest_rate(guess):
    server = Server(1)
    assert (await server.search(guess), server.probed[-1]) == (None, SEARCH_RATE_MIN)


async def test_it_ends_although_no_long_run_holds():
    server = Server(0, burst=40_000)
    assert await server.search(20) is None
    assert (len(server.probed), len(server.confirmed)) == (SEARCH_PROBES_MAX, 1 + len(SEARCH_BACKOFFS))


@pytest.mark.parametrize(
    ("answers", "fastest_s", "is_kept"), [(2000, 0.01, True), (1500, 1.0, True), (1500, 0.2, False)]
)
def test_a_distant_server_keeps_up_and_one_with_a_growing_queue_does_not(answers, fastest_s, is_kept):
    workload = Workload("put", (), seconds=2, warmup_s=0.5, rate=1000)
    assert _has_kept_up(workload, answers, fastest_s) == is_kept


@pytest.mark.parametrize(("rate_max", "found"), [(500, 500), (5, None)])
async def test_it_offers_no_more_than_it_may(rate_max, found):
    server = Server(math.inf)
    assert await server.search(400, rate_max) == found
    assert max(server.probed, default=0) <= rate_max
