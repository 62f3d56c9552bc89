"""How the short steps choose the number of clients."""

import random

import pytest

from bench.config import MEASURE_CLIENTS
from bench.live.client_count import clients_within


def steps(*p99_ms, failing=None):
    return [
        {"clients": clients, "operations": int(bool(ms)), "latency_ms": {"p99": ms}}
        | {"errors": {"refused": 1} if clients == failing else {}}
        for clients, ms in zip(MEASURE_CLIENTS, p99_ms, strict=False)
    ]


@pytest.mark.parametrize(
    ("p99_ms", "clients"),
    [
        pytest.param((0.5, 4, 32, 128, 512), 100, id="saturated"),
        pytest.param((1, 2, 3, 4, 5), 1024, id="never at the bound"),
        pytest.param((400, 3200), 1, id="always above the bound"),
        pytest.param((3, 300, 20, 40, 400), 320, id="a pause in an early step"),
        pytest.param((3, 4, 5, 900, 4000), 256, id="a collapse"),
        pytest.param((3, 4, None), 8, id="a step without answers"),
        pytest.param((), 1, id="no step"),
    ],
)
def test_the_number_of_clients_follows_the_bound(p99_ms, clients):
    assert clients_within(50, steps(*p99_ms)) == clients


def test_a_step_with_errors_does_not_count_as_fast():
    assert clients_within(50, steps(1, 2, 3, 4, 5, failing=1024)) == 256


def test_a_slightly_higher_p99_takes_away_only_a_few_clients():
    source = random.Random(1)
    for _ in range(2000):
        p99_ms = [source.choice([49.9, 50, source.uniform(1, 200)]) for _ in MEASURE_CLIENTS]
        higher = [ms * source.choice([1, 1.01]) for ms in p99_ms]
        before, after = clients_within(50, steps(*p99_ms)), clients_within(50, steps(*higher))
        assert 0.98 * before - 1 <= after <= before, p99_ms
