"""The loads of `measure` against a server with a known limit, on a simulated clock."""

from unittest import mock

import pytest
import trio

from bench.config import MEASURE_KEYS
from bench.generator.endpoint_check import NoServer
from bench.generator.load import Generator
from bench.generator.operations import OperationFailed
from bench.generator.processes import LoadResult
from bench.generator.workload import Workload
from bench.live import loads
from bench.results.measure_runs import min_rate_checks

LIMIT = 100
PLENTY = 10**9


class LimitedServer:
    """Serves `limit` operations per second, in order. Each reply then travels for `delay_s`."""

    can_begin = False

    def __init__(self, limit=LIMIT, delay_s=0.002, failing_puts=()):
        self._limit, self._delay_s, self._failing_puts = limit, delay_s, failing_puts
        self._free_at = 0.0
        self.puts = 0

    async def get(self, key):
        self._free_at = max(self._free_at, trio.current_time()) + 1 / self._limit
        await trio.sleep_until(self._free_at + self._delay_s)
        return True

    async def put(self, key, value):
        self.puts += 1
        number = self.puts
        await self.get(key)
        if number in self._failing_puts:
            raise OperationFailed("gone")

    def begin_puts(self, value, puts):
        return 0

    def begin_gets(self, gets):
        return 0


async def measured(server, *, p99_ms=50, min_rate=None, writes_max=PLENTY):
    async def generate(workload, processes, **_):
        generator = Generator(workload, [server], trio.current_time())
        await generator.run(trio.Event())
        is_full = generator.space_limit_reached
        return LoadResult(generator.recorder.recording, [0.1], [0], None, None, space_limit_reached=is_full)

    flags = {"p99_ms": p99_ms, "min_rate": min_rate, "local": False}
    document = {"flags": flags, "runs": [], "throughput": {}, "half_load": {}, "min_rate": None}
    workload = Workload("put", ("127.0.0.1:1",), seconds=2.0, warmup_s=0.5, key_space=MEASURE_KEYS)
    with mock.patch.multiple(loads, generate=generate, fill=mock.AsyncMock()):
        await loads.Loads(workload, document, writes_max).run()
    return document


def results(document):
    return [check.passed for check in min_rate_checks(document["min_rate"], document["flags"]["p99_ms"])]


@pytest.mark.parametrize(("limit", "delay_s"), [(LIMIT, 0.002), (3 * LIMIT, 0.03), (LIMIT / 2, 0.0)])
async def test_the_throughput_is_the_limit_and_half_of_it_is_offered(limit, delay_s, autojump_clock):
    document = await measured(LimitedServer(limit, delay_s))
    for operation in ("put", "get"):
        long_run, half = document["throughput"][operation], document["half_load"][operation]
        assert (long_run["ops_per_s"], long_run["duration_s"]) == pytest.approx((limit, 22), rel=0.1)
        assert half["rate"] == long_run["ops_per_s"] // 2 == pytest.approx(half["ops_per_s"], rel=0.01)


async def test_there_is_a_throughput_even_if_no_step_meets_the_bound(autojump_clock):
    long_run = (await measured(LimitedServer(), p99_ms=0.001))["throughput"]["put"]
    assert (long_run["clients"], long_run["ops_per_s"]) == (1, pytest.approx(1 / 0.012, rel=0.01))


@pytest.mark.parametrize(
    ("min_rate", "p99_ms", "delay_s", "passed"),
    [
        (0.99 * LIMIT, 50, 0.002, [True, True, True]),
        (1.01 * LIMIT, 50, 0.002, [True, False, True]),
        pytest.param(1.03 * LIMIT, 5000, 0.002, [False, True, True], id="a generous bound hides no queue"),
        pytest.param(0.9 * LIMIT, 50, 0.9, [True, False, True], id="a distant server keeps up"),
        (1, 50, 0.002, [True, True, True]),
    ],
)
async def test_min_rate_offers_exactly_that_rate(min_rate, p99_ms, delay_s, passed, autojump_clock):
    document = await measured(LimitedServer(delay_s=delay_s), p99_ms=p99_ms, min_rate=min_rate)
    assert (document["min_rate"]["rate"], document["min_rate"]["delayed"]) == (min_rate, 0)
    assert results(document) == passed


async def test_one_failed_put_fails_min_rate(autojump_clock):
    await measured(server := LimitedServer(), min_rate=LIMIT / 2)
    document = await measured(LimitedServer(failing_puts={server.puts - 9}), min_rate=LIMIT / 2)
    assert results(document) == [True, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("min_rate", [None, LIMIT])
async def test_a_fast_cluster_with_little_space_has_a_throughput(min_rate, autojump_clock):
    server, writes_max = LimitedServer(10 * LIMIT), 4 * MEASURE_KEYS
    document = await measured(server, min_rate=min_rate, writes_max=writes_max)
    assert server.puts <= writes_max - MEASURE_KEYS
    assert document["throughput"]["put"]["ops_per_s"] == pytest.approx(10 * LIMIT, rel=0.1)


async def test_a_min_rate_that_does_not_fit_is_refused_before_any_load():
    server = LimitedServer()
    with pytest.raises(NoServer, match="lower --value-size or --min-rate"):
        await measured(server, min_rate=1000, writes_max=10_000)
    assert server.puts == 0
