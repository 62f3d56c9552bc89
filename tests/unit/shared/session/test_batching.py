"""When a pipeline sends the commands of a session, and how many together."""

import math

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from raftd.shared.session.batching import BURST
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.limits import SERVER_LIMITS
from raftd.shared.session.messages import Kind, Result
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.session import Session
from tests.support.session_messages import asked
from tests.support.streams import in_memory_pair

PAUSE_S = 0.001
BURST_GAP_S = PAUSE_S / 5


async def messages(returning, calls, gap_s):
    """Return the time and the size of each message. None is answered."""
    pipeline, (ours, theirs), sent = Pipeline(SERVER_LIMITS), in_memory_pair(), []
    session = Session(pipeline)
    session.resume(7)

    async def record():
        while True:
            for request in await theirs.receive_all():
                sent.append((trio.current_time() - began, len(asked(request).batches[0].sequences)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pipeline.drive, ours)
        nursery.start_soon(record)
        await wait_all_tasks_blocked()
        pipeline.batching._returning_callers, began = returning, trio.current_time()
        for _ in range(calls):
            session.begin(Kind.PUT, b"", math.inf, lambda result: None)
            await trio.sleep(gap_s)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert sum(size for _, size in sent) == calls
    return sent


@pytest.mark.parametrize("returning", range(BURST))
async def test_a_lone_command_is_not_delayed(autojump_clock, returning):
    assert await messages(returning, 1, 0) == [(0, 1)]


async def test_callers_that_have_not_returned_are_not_waited_for_later(autojump_clock):
    pipeline, (ours, theirs) = Pipeline(SERVER_LIMITS), in_memory_pair()
    session = Session(pipeline)
    session.resume(7)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pipeline.drive, ours)
        await wait_all_tasks_blocked()
        session.begin(Kind.PUT, b"", math.inf, lambda result: None)
        await theirs.receive_all()
        await theirs.send(encode_reply([Result(7, 1)]))
        await trio.sleep(2 * SERVER_LIMITS.hold_max_s)
        pipeline.batching._returning_callers, began = 40, trio.current_time()
        session.begin(Kind.PUT, b"", math.inf, lambda result: None)
        await theirs.receive_all()
        assert trio.current_time() == began
        nursery.cancel_scope.cancel()


async def test_commands_wait_until_they_are_as_many_as_are_in_flight(autojump_clock):
    assert await messages(0, 16, 0) == [(0, 1), (0, 1), (0, 2), (0, 4), (0, 8)]


async def test_a_burst_of_returning_callers_is_sent_with_its_last(autojump_clock):
    assert await messages(40, 40, BURST_GAP_S) == [(pytest.approx(39 * BURST_GAP_S), 40)]


async def test_calls_that_trickle_in_do_not_hold_each_other_up(autojump_clock):
    sent = await messages(40, 6, PAUSE_S * 0.6)
    assert [size for _, size in sent] == [2, 2, 2]
    assert sent[0] == (pytest.approx(PAUSE_S), 2)


async def test_an_endless_burst_is_sent_in_time(autojump_clock):
    (first_s, _), *_ = await messages(10_000, 300, BURST_GAP_S)
    assert first_s == pytest.approx(SERVER_LIMITS.hold_max_s)


async def test_a_batch_that_is_worth_a_message_waits_for_no_more(autojump_clock):
    assert (await messages(10_000, 300, 0))[0] == (0, SERVER_LIMITS.message_operations_worth)
