"""Reads between arrival and execution: which round they join, and what they wait for."""

import threading

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from raftd import config
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.store import ReadTransaction
from tests.node.read_harness import desk


async def test_a_round_answers_what_arrived_before_it(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.ask("one")
        it.ask("two")
        it.confirm(5)
        assert not it.reads.release(5, 5)
        await it.all_answered("one", "two")
        assert it.data.opened == 1, "one transaction for all"
        assert it.reads.served == 2
        assert len(it.reads) == 0


async def test_a_round_under_way_is_not_joined(mock_clock: MockClock) -> None:
    """Hazards 36, 37: that round may have fixed its index before a write which the reader has seen."""
    async with desk() as it:
        it.ask("early")
        first = it.begin_round()
        it.ask("late")
        assert first is not None
        it.end_round(first, 5)
        it.reads.release(5, 5)
        await it.all_answered("early")
        second = it.begin_round()
        assert second not in (None, first)
        assert second is not None
        it.end_round(second, 7)
        it.reads.release(6, 6)
        await wait_all_tasks_blocked()
        assert "late" not in it.answers, "the state at index 7 is not there yet"
        it.reads.release(7, 7)
        await it.all_answered("early", "late")


async def test_no_round_without_a_leader(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.raft.leader = None
        it.ask("one")
        assert it.begin_round() is None
        assert it.reads.next_due_at() > trio.current_time(), "waiting for a leader must not keep a node busy"
        it.raft.leader = 2
        assert it.begin_round() is not None


async def test_a_failed_round_is_tried_again_together_with_what_came_since(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.ask("one")
        first = it.begin_round()
        it.ask("two")
        assert first is not None
        it.end_round(first, None)
        assert it.begin_round() is None, "not at once"
        assert it.reads.next_due_at() == trio.current_time() + config.READ_RETRY_S
        mock_clock.jump(config.READ_RETRY_S)
        second = it.begin_round()
        assert second is not None
        it.end_round(second, 1)
        it.reads.release(1, 1)
        await it.all_answered("one", "two")


async def test_a_commit_is_asked_for_only_where_it_helps(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.ask("one")
        it.confirm(5)
        assert not it.reads.release(4, 3), "index 5 is not applied: no commit could make it visible"
        assert it.reads.release(5, 3)
        it.data.applied_index = 5
        assert not it.reads.release(5, 5)
        await it.all_answered("one")


async def test_gets_wait_for_no_commit(mock_clock: MockClock) -> None:
    """Nor do they cause one."""
    async with desk() as it:
        it.ask("get", run_early=lambda _: b"")
        it.ask("mine", run_early=lambda _: b"", linearizable=False, min_applied_index=4)
        it.ask("range", scan=True)
        it.confirm(5)
        assert not it.reads.release(3, 3), "what they must see is not being applied"
        await it.put_off(1)
        opened = it.data.opened
        assert it.reads.release(5, 3), "the range waits for a commit"
        await it.all_answered("get", "mine")
        assert it.data.opened == opened
        it.data.applied_index = 5
        assert not it.reads.release(5, 5)
        await it.all_answered("get", "mine", "range")


async def test_ranges_wait_for_no_commit(mock_clock: MockClock) -> None:
    """Another thread reads them from what is applied."""
    async with desk() as it:
        applied = []
        for name in ("first", "second"):
            it.ask(name, scan=True, run_applied=lambda view: applied.append(view) or b"")
        it.confirm(5)
        assert not it.reads.release(5, 3)
        await it.all_answered("first", "second")
        assert applied == [it.applied] * 2
        assert not it.applied.views
        assert not it.data.opened


async def test_a_range_with_a_large_reply_waits_for_no_commit(mock_clock: MockClock) -> None:
    def refuse(_):
        raise Status(*errors.REPLY_TOO_LARGE)

    async with desk() as it:
        it.ask("large", refuse, scan=True, run_applied=refuse, run_large=lambda _: b"")
        it.confirm(5)
        assert not it.reads.release(5, 3)
        await it.all_answered("large")
        assert it.answers == {"large": b""}
        assert not it.applied.views
        assert not it.data.opened


async def test_ranges_that_need_a_commit_are_read_apart(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.reads.release(4, 4)
        it.data.applied_index = 4
        it.ask("committed", scan=True, is_page=True, linearizable=False, min_applied_index=4)
        it.ask("page", scan=True, is_page=True, run_applied=lambda _: b"")
        it.confirm(5)
        it.reads.release(5, 4)
        await it.all_answered("committed", "page")
        assert it.data.opened == 1


async def test_a_get_waits_for_its_revision_wherever_it_runs(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.applied.revision = 2
        it.ask("mine", run_early=lambda _: b"", linearizable=False, min_applied_index=4, min_revision=3)
        it.reads.release(4, 3)
        await it.put_off(1)
        it.applied.revision = it.data.revision = 3
        assert it.reads.release(4, 3), "nobody knows when the revision is there, but a commit may bring it"
        await wait_all_tasks_blocked()
        assert not it.answers
        it.data.applied_index = 4
        it.reads.release(4, 4)
        await it.all_answered("mine")


async def test_local_reads_ask_nobody(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.raft.leader = None
        it.ask("local", linearizable=False)
        await it.all_answered("local")
        assert not it.raft.rounds


async def test_a_read_waits_for_its_revision(mock_clock: MockClock) -> None:
    """Read-your-writes: a node that is behind answers when it has caught up, and not before."""
    async with desk() as it:
        it.ask("mine", linearizable=False, min_revision=3)
        it.ask("any", linearizable=False)
        await it.all_answered("any")
        await it.put_off(1)
        it.data.revision = 2
        it.reads.release(8, 8)
        await it.put_off(2)
        it.data.revision = 3
        opened = it.data.opened
        it.reads.release(8, 8)
        await wait_all_tasks_blocked()
        assert it.data.opened == opened, "nothing new was committed: nothing to look at"
        it.reads.release(9, 9)
        await it.all_answered("any", "mine")


async def test_a_state_that_advances_during_the_read_is_not_missed(mock_clock: MockClock) -> None:
    """Else a read would sleep although its revision is there: the lost wake-up."""
    reading, advanced = threading.Event(), threading.Event()

    def hold(_: ReadTransaction) -> bytes:
        reading.set()
        assert advanced.wait(60)
        return b""

    async with desk() as it:
        it.ask("behind", linearizable=False, min_revision=2)
        it.ask("slow", hold, linearizable=False)
        await trio.to_thread.run_sync(reading.wait, 60)
        it.data.revision = 2
        it.reads.release(9, 9)
        advanced.set()
        await it.all_answered("slow", "behind")


async def test_deadlines_end_every_kind_of_waiting(mock_clock: MockClock) -> None:
    async with desk() as it:
        deadline = trio.current_time() + 1
        it.ask("applying", deadline=deadline)
        it.confirm(5)
        it.ask("asking", deadline=deadline)
        assert it.begin_round() is not None
        it.ask("leaderless", deadline=deadline)
        it.ask("behind", linearizable=False, min_revision=9, deadline=deadline)
        it.ask("patient", deadline=deadline + 100)
        await it.put_off(1)
        mock_clock.jump(0.999)
        it.reads.expire()
        assert not it.answers
        assert it.reads.next_due_at() < deadline + limits.DEADLINE_MARGIN_S
        mock_clock.jump(limits.DEADLINE_MARGIN_S)
        it.reads.expire()
        texts = {name: answer.text for name, answer in it.answers.items() if isinstance(answer, Status)}
        assert texts == {
            "applying": errors.TIMEOUT_APPLIED_INDEX[1],
            "asking": errors.TIMEOUT[1],
            "leaderless": errors.TIMEOUT[1],
            "behind": errors.TIMEOUT_APPLIED_INDEX[1],
        }
        assert len(it.reads) == 1


async def test_nobody_is_answered_who_left(mock_clock: MockClock) -> None:
    """Hazard 92, and nothing leaks: wherever the read was."""
    async with desk() as it:
        waiting = it.ask("waiting")
        running = it.ask("running", linearizable=False)
        waiting.abandoned = running.abandoned = True
        await wait_all_tasks_blocked()
        mock_clock.jump(config.READ_SWEEP_S)
        it.reads.expire()
        assert len(it.reads) == 0
        assert not it.answers
        assert it.data.opened == 0
