"""The window in which calls wait to share a batch."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from raftd.shared.frontend import limits as unary_limits
from raftd.shared.session.batching import BatchWindow

BURST_GAP_S = unary_limits.CALL_AWAITED_S / (unary_limits.CALLS_PER_BURST + 1)


class Steps(trio.abc.Instrument):
    """Counts how often the batch window's task runs."""

    count = 0

    def before_task_step(self, task):
        self.count += task.name.endswith("BatchWindow.run")


async def messages(expected, calls, gap_s):
    """Return the time and the size of each message, and how often the task was woken."""
    sent, waiting, steps, began = [], [], Steps(), trio.current_time()

    def send():
        sent.append((trio.current_time() - began, len(waiting)))
        waiting.clear()

    window = BatchWindow(send)
    window.expected = expected
    async with trio.open_nursery() as nursery:
        nursery.start_soon(window.run)
        await wait_all_tasks_blocked()
        trio.lowlevel.add_instrument(steps)
        for call in range(calls):
            waiting.append(call)
            window.arrived(len(waiting))
            await trio.sleep(gap_s)
        await trio.sleep(1)
        woken = steps.count
        nursery.cancel_scope.cancel()
    assert not waiting
    return sent, woken


async def test_a_burst_is_sent_with_its_last_call_and_wakes_no_task(autojump_clock):
    assert await messages(40, 40, BURST_GAP_S) == ([(pytest.approx(39 * BURST_GAP_S), 40)], 0)


async def test_calls_that_trickle_in_do_not_hold_each_other_up(autojump_clock):
    sent, _ = await messages(40, 6, unary_limits.CALL_AWAITED_S * 0.6)
    assert [size for _, size in sent] == [2, 2, 2]
    assert sent[0] == (pytest.approx(unary_limits.CALL_AWAITED_S), 2)


async def test_an_endless_burst_is_sent_in_time(autojump_clock):
    (first_s, _), *_ = (await messages(10_000, 300, BURST_GAP_S))[0]
    assert first_s == pytest.approx(unary_limits.BATCH_WAIT_S)
