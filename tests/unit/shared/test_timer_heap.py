"""The heap of timers, against a set."""

from random import Random

import pytest

from raftd.shared.tasks.timer_heap import SWEPT_PER_CANCELLATION, TimerHeap


@pytest.mark.parametrize("seed", range(3))
def test_timers_come_in_order_and_cancelled_ones_do_not_pile_up(seed):
    random = Random(seed)
    active = {(random.random(),) for _ in range(100)}
    heap = TimerHeap(active.__contains__, active)
    for _ in range(2000):
        if random.random() < 0.9:
            active.remove(random.choice(sorted(active)))
            heap.on_cancelled()
        else:
            while heap.peek() not in active:
                heap.pop()
            assert heap.pop() == min(active)
            active.remove(min(active))
        active.add(timer := (random.random(),))
        heap.push(timer)
        assert len(heap) <= 2 * len(active)


def test_a_cancellation_examines_only_a_few_timers():
    examined = []
    TimerHeap(examined.append, [(time,) for time in range(1000)]).on_cancelled()
    assert len(examined) == SWEPT_PER_CANCELLATION
