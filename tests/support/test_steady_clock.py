"""The clock that tests run by."""

import math
from types import SimpleNamespace

import pytest
import trio

from tests.support.steady_clock import SteadyClock


async def test_tests_run_by_it() -> None:
    assert isinstance(trio.lowlevel.current_clock(), SteadyClock)


def test_sleeping_advances_the_clock_and_a_stall_does_not() -> None:
    real = SimpleNamespace(s=100.0)
    clock = SteadyClock(lambda: real.s)
    began = clock.current_time()

    def passed_s() -> float:
        return clock.current_time() - began

    real.s += 5
    assert passed_s() == pytest.approx(SteadyClock.STOP_S)
    real.s += 0.01
    assert passed_s() == pytest.approx(SteadyClock.STOP_S + 0.01)

    assert clock.deadline_to_sleep_time(clock.current_time() + 3) == pytest.approx(3)
    real.s += 8
    assert passed_s() == pytest.approx(2 * SteadyClock.STOP_S + 3.01), "it woke late"

    assert clock.deadline_to_sleep_time(math.inf) == math.inf
    real.s += 60
    assert passed_s() == pytest.approx(2 * SteadyClock.STOP_S + 63.01), "it waited for another process"
