"""The clock that tests run by."""

import math
from types import SimpleNamespace

import pytest
import trio

from tests.support.steady_clock import SteadyClock


async def test_tests_run_by_it() -> None:
    assert isinstance(trio.lowlevel.current_clock(), SteadyClock)


def test_sleeping_and_computing_advance_the_clock_and_waiting_for_a_core_does_not() -> None:
    machine = SimpleNamespace(real_s=100.0, cpu_s=1.0)
    clock = SteadyClock(lambda: machine.real_s, lambda: machine.cpu_s)

    def counted_s(real_s: float, cpu_s: float = 0.0, sleep_s: float = 0.0) -> float:
        began = clock.current_time()
        assert clock.deadline_to_sleep_time(began + sleep_s) == pytest.approx(sleep_s)
        machine.real_s += real_s
        machine.cpu_s += cpu_s
        return clock.current_time() - began

    assert counted_s(5) == 0
    assert counted_s(5, cpu_s=0.01) == pytest.approx(0.01)
    assert counted_s(5, cpu_s=4) == pytest.approx(SteadyClock.STEP_S)
    assert counted_s(8, sleep_s=3) == pytest.approx(3), "it woke late"
    assert counted_s(60, sleep_s=math.inf) == pytest.approx(60), "it waited for another process"
