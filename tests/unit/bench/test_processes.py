"""When a result is marked as limited by the load generator."""

import time
from pathlib import Path

import pytest

from bench.generator.processes import LoadResult
from bench.generator.recorder import Recording
from bench.generator.worker import waited_s_by_thread


@pytest.mark.parametrize(
    ("cpu_shares", "wait_shares", "limited"),
    [
        ([0.5, 0.8], [0.0, 0.0], False),
        ([0.5, 0.9], [0.0, 0.0], True),
        # On a machine that is too small, a generator is starved and not busy.
        ([0.3, 0.2], [0.1, 0.7], True),
        ([0.3, 0.2], [0.1, 0.6], False),
    ],
)
def test_a_generator_that_always_runs_or_waits_for_a_core_limits_what_it_measures(
    cpu_shares: list[float], wait_shares: list[float], limited: bool
) -> None:
    result = LoadResult(Recording(), cpu_shares, wait_shares, None, None)
    assert result.limited_by_generator == limited


def test_the_kernel_says_how_long_a_thread_waited_for_a_core() -> None:
    if not Path("/proc/self/schedstat").exists():
        pytest.skip("this kernel has no scheduling statistics (CONFIG_SCHED_INFO)")
    before = waited_s_by_thread()
    begin = time.monotonic()
    while time.monotonic() - begin < 0.05:
        pass
    after = waited_s_by_thread()
    own = str(Path("/proc/thread-self").resolve().name)
    assert 0 <= before[own] <= after[own]
    assert after[own] - before[own] <= time.monotonic() - begin + 1.0
