"""Periodic tasks share their wake-ups, and keep their rate."""

import pytest
import trio

from raftd.serving.periods import next_period_at


@pytest.mark.parametrize("start_s", [0.0, 0.04, 0.06, 1000.27])
async def test_a_task_wakes_once_at_each_multiple_of_its_period(autojump_clock, start_s):
    await trio.sleep(start_s)
    first = round(start_s * 10) + 1
    for number in range(first, first + 50):
        await trio.sleep_until(next_period_at(0.1))
        assert trio.current_time() == pytest.approx(number / 10)
