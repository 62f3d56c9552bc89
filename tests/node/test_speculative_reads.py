"""Gets that are executed while the leader is asked for their read index."""

from typing import Any

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from raftd import config
from raftd.shared.errors import Status
from tests.node.read_harness import Desk, desk


def ask(it: Desk, name: str, **options: Any) -> list[int]:
    """A get whose answer is the revision at which it was executed. Returns those at which it is executed
    where entries are applied."""
    early: list[int] = []

    def run(reader: Any) -> bytes:
        if reader is it.applied:
            early.append(reader.revision)
        return b"%d" % reader.revision

    it.ask(name, run, run_early=run, **options)
    return early


def begin(it: Desk, applying_index: int) -> int:
    token = it.begin_round(applying_index)
    assert token is not None
    return token


async def test_the_answer_is_there_when_the_round_ends(mock_clock: MockClock) -> None:
    async with desk() as it:
        ask(it, "get")
        token = begin(it, 5)
        it.applied.revision = it.data.revision = 2
        assert not it.answers, "the leader has not confirmed anything yet"
        it.end_round(token, 5)
        assert not it.reads.release(5, 3), "no commit is needed"
        assert it.answers == {"get": b"1"}
        assert (it.reads.served, it.reads.pending, it.data.opened) == (1, 0, 0)


async def test_an_older_state_than_the_leaders_answers_nothing(mock_clock: MockClock) -> None:
    """And while there are writes, nothing more is tried in vain."""
    async with desk() as it:
        for name, revision, wait_s in (("one", 2, 0), ("two", 3, 0), ("three", 4, config.READ_AHEAD_PAUSE_S)):
            mock_clock.jump(wait_s)
            early = ask(it, name)
            token = begin(it, 5)
            assert len(early) == (name != "two")
            it.applied.revision = it.data.revision = revision
            it.end_round(token, 6)
            it.reads.release(6, 6)
            await it.all_answered(*it.answers, name)
            assert it.answers[name] == b"%d" % revision


async def test_reads_that_are_being_executed_are_waited_for(mock_clock: MockClock) -> None:
    async with desk() as it:

        def run(_: object) -> bytes:
            it.end_round(token, 5)
            it.reads.release(5, 5)
            assert not it.answers
            return b"done"

        it.is_applying = True
        it.ask("get", run, run_early=run)
        token = begin(it, 5)
        it.finish_applying()
        await wait_all_tasks_blocked()
        assert it.turns == 1, "it tells that it has ended"
        it.reads.release(5, 5)
        assert it.answers == {"get": b"done"}
        assert it.data.opened == 0


async def test_a_thread_with_other_work_is_not_waited_for(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.is_applying = True
        early = ask(it, "get")
        token = begin(it, 5)
        it.end_round(token, 5)
        it.reads.release(5, 5)
        await it.all_answered("get")
        it.finish_applying()
        assert early == [], "it is not executed again"
        assert it.turns == 0


async def test_a_read_that_is_over_gets_no_second_answer(mock_clock: MockClock) -> None:
    async with desk() as it:
        ask(it, "get", deadline=trio.current_time() + 1)
        ask(it, "other")
        token = begin(it, 5)
        mock_clock.jump(2)
        it.reads.expire()
        refused = it.answers["get"]
        assert isinstance(refused, Status)
        it.end_round(token, 5)
        it.reads.release(5, 5)
        assert it.answers == {"get": refused, "other": b"1"}
        assert it.reads.pending == 0


async def test_a_failed_round_leaves_its_reads_to_the_next_one(mock_clock: MockClock) -> None:
    async with desk() as it:
        ask(it, "get")
        it.end_round(begin(it, 5), None)
        mock_clock.jump(config.READ_RETRY_S)
        it.applied.revision = 2
        it.end_round(begin(it, 6), 6)
        it.reads.release(6, 6)
        assert it.answers == {"get": b"2"}


async def test_a_member_alone_has_nobody_to_wait_for(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.raft.voters = {1}
        early = ask(it, "get")
        it.end_round(begin(it, 5), 5)
        it.reads.release(5, 5)
        await it.all_answered("get")
        assert early == []


async def test_many_reads_and_those_without_room_wait_for_the_round(mock_clock: MockClock) -> None:
    async with desk() as it:
        many = ask(it, "many", count=config.READS_AHEAD + 1)
        begin(it, 5)
        held = ask(it, "held", has_room=lambda: False)
        begin(it, 5)
        assert many == held == []
