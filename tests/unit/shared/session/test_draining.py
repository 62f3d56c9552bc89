"""A stream that a pipeline leaves stays open, beside the second attempt, until its commands have results."""

import math
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from raftd.shared import errors
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.driver import Attempt, keep_driving
from raftd.shared.session.limits import DRAINING_STREAMS_MAX
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.session.pipeline import Pipeline
from tests.support.streams import in_memory_pair
from tests.unit.shared.session.pending import into

DONE = Result(7, 1, body=b"the deleted values")
GONE = Result(7, 1, errors.UNKNOWN, "reply gone", b"", Outcome.UNKNOWN)
EXPIRED = Result(7, 1, errors.UNKNOWN, "expired", b"", Outcome.SESSION_EXPIRED)
REFUSED = Result(7, 1, *errors.TOO_MANY_REQUESTS, b"", Outcome.NOT_DONE)
OLD, NEW = 0, 1


class Servers:
    """A route whose streams the test answers."""

    def __init__(self):
        self.streams, self.results, self.open_count = [], [], 0

    @asynccontextmanager
    async def _stream(self):
        ours, theirs = in_memory_pair()
        self.streams.append(theirs)
        self.open_count += 1
        try:
            yield ours
        finally:
            self.open_count -= 1

    async def next_attempt(self):
        self._scope = trio.CancelScope()
        return Attempt(self._stream(), self._scope)

    async def on_attempt_ended(self, result):
        return True

    async def suspect(self):
        self._scope.cancel()
        await wait_all_tasks_blocked()

    async def answer(self, stream, answer):
        is_redirect = isinstance(answer, NotLeader)
        await self.streams[stream].send(
            encode_reply([], [], answer) if is_redirect else encode_reply([answer])
        )
        await wait_all_tasks_blocked()


@asynccontextmanager
async def one_write_in_flight(deadline=math.inf):
    pipeline, servers = Pipeline(), Servers()
    pipeline.take(7, 1, [(1, Kind.DELETE_RANGE, b"request", deadline)], into(servers.results))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pipeline.run)
        nursery.start_soon(keep_driving, pipeline, servers)
        await wait_all_tasks_blocked()
        yield servers
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_deposed", [False, True])
@pytest.mark.parametrize(
    ("answers", "result"),
    [
        ([(OLD, DONE)], DONE),
        ([(NEW, DONE)], DONE),
        ([(NEW, GONE), (OLD, DONE)], DONE),
        ([(OLD, GONE), (NEW, DONE)], DONE),
        ([(OLD, REFUSED), (NEW, DONE)], DONE),
        ([(NEW, GONE), (OLD, REFUSED)], GONE),
        ([(NEW, GONE), (OLD, NotLeader())], GONE),
        ([(NEW, EXPIRED), (OLD, EXPIRED)], EXPIRED),
        ([(OLD, EXPIRED), (NEW, EXPIRED)], EXPIRED),
        ([(OLD, GONE), (NEW, EXPIRED)], EXPIRED._replace(outcome=Outcome.UNKNOWN)),
    ],
)
async def test_the_better_answer_counts(autojump_clock, answers, result, is_deposed):
    async with one_write_in_flight() as servers:
        await (servers.answer(OLD, NotLeader(has_pending=True)) if is_deposed else servers.suspect())
        for stream, answer in answers:
            assert not servers.results
            await servers.answer(stream, answer)
        assert (servers.results, servers.open_count) == ([result], 1)


async def test_the_deadline_ends_the_wait_for_a_lost_reply(autojump_clock):
    async with one_write_in_flight(deadline=5) as servers:
        await servers.suspect()
        await servers.answer(NEW, GONE)
        await trio.sleep(6)
        assert (servers.results, servers.open_count) == ([GONE], 1)


async def test_the_number_of_draining_streams_is_bounded(autojump_clock):
    async with one_write_in_flight() as servers:
        for _ in range(2 * DRAINING_STREAMS_MAX):
            await servers.suspect()
        assert servers.open_count == DRAINING_STREAMS_MAX + 1
        await servers.answer(OLD, DONE)
        assert (servers.results, servers.open_count) == ([DONE], 1)
