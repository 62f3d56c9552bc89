"""Reads between arrival and execution: which round they join, and what they wait for."""

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from raftd import config
from raftd.node.read import Budget, Cost
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.limits import RETRY_S
from tests.integration.node.read_harness import harness

pytestmark = pytest.mark.interpreted


async def test_a_round_answers_what_arrived_before_it(mock_clock: MockClock) -> None:
    async with harness() as it:
        it.ask("one")
        it.ask("two")
        it.confirm(5)
        assert not it.advance(5, 5)
        await it.all_answered("one", "two")
        assert it.applier.views == 1, "one view for all"
        assert it.reads.served == 2
        assert len(it.reads) == 0


async def test_a_round_in_flight_is_not_joined(mock_clock: MockClock) -> None:
    """Hazards 36, 37: that round may have fixed its index before a write which the reader has seen."""
    async with harness() as it:
        it.ask("early")
        first = it.begin_round()
        it.ask("late")
        assert first is not None
        it.end_round(first, 5)
        it.advance(5, 5)
        await it.all_answered("early")
        second = it.begin_round()
        assert second not in (None, first)
        assert second is not None
        it.end_round(second, 7)
        it.advance(6, 6)
        await wait_all_tasks_blocked()
        assert "late" not in it.answers, "the state at index 7 is not there yet"
        it.advance(7, 7)
        await it.all_answered("early", "late")


async def test_no_round_without_a_leader(mock_clock: MockClock) -> None:
    async with harness() as it:
        it.raft.leader = None
        it.ask("one")
        assert it.begin_round() is None
        assert it.reads.next_due_at() > trio.current_time(), "waiting for a leader must not keep a node busy"
        it.raft.leader = 2
        assert it.begin_round() is not None


async def test_a_failed_round_is_tried_again_together_with_what_came_since(mock_clock: MockClock) -> None:
    async with harness() as it:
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
        it.advance(1, 1)
        await it.all_answered("one", "two")


async def test_a_flush_is_requested_only_where_it_helps(mock_clock: MockClock) -> None:
    async with harness() as it:
        it.ask("one", needs_flush=True)
        it.confirm(5)
        assert not it.advance(4, 3), "index 5 is not applied, so no flush could have it"
        assert it.advance(5, 3)
        assert not it.advance(5, 5)
        await it.all_answered("one")


async def test_local_reads_ask_nobody(mock_clock: MockClock) -> None:
    async with harness() as it:
        it.raft.leader = None
        it.ask("local", linearizable=False)
        await it.all_answered("local")
        assert not it.rounds


async def test_a_read_waits_for_its_revision(mock_clock: MockClock) -> None:
    """Read-your-writes: a node that is behind answers when it has caught up, and not before."""
    async with harness() as it:
        it.ask("mine", linearizable=False, min_revision=3)
        it.ask("any", linearizable=False)
        await it.all_answered("any")
        it.advance(8, 8, applied_revision=2)
        await wait_all_tasks_blocked()
        assert "mine" not in it.answers
        it.advance(9, 8, applied_revision=3)
        await it.all_answered("any", "mine")


async def test_deadlines_end_every_kind_of_waiting(mock_clock: MockClock) -> None:
    async with harness() as it:
        deadline = trio.current_time() + 1
        it.ask("applying", deadline=deadline)
        it.confirm(5)
        it.ask("asking", deadline=deadline)
        assert it.begin_round() is not None
        it.ask("leaderless", deadline=deadline)
        it.ask("behind", linearizable=False, min_revision=9, deadline=deadline)
        it.ask("patient", deadline=deadline + 100)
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


async def test_a_withdrawn_read_is_not_answered(mock_clock: MockClock) -> None:
    """Hazard 92, and nothing leaks: wherever the read was."""
    async with harness() as it:
        waiting = it.ask("waiting")
        running = it.ask("running", linearizable=False)
        waiting.is_abandoned = running.is_abandoned = True
        await wait_all_tasks_blocked()
        mock_clock.jump(RETRY_S)
        it.reads.expire()
        assert len(it.reads) == 0
        assert not it.answers
        assert it.applier.views == 0


@pytest.mark.parametrize("is_in_memory", [True, False])
@pytest.mark.parametrize("cost", Cost)
async def test_no_read_waits_for_a_flush_or_causes_one(mock_clock, cost, is_in_memory):
    async with harness() as test:
        test.applier.is_in_memory = is_in_memory
        test.ask("read", cost=cost)
        test.confirm(5)
        assert not test.advance(5, 3)
        await test.all_answered("read")
        assert not test.applier.open_views


@pytest.mark.parametrize("is_in_memory", [True, False])
async def test_a_read_is_retried_with_larger_budgets(mock_clock, is_in_memory):
    budgets = []

    def run(reader, budget):
        budgets.append(budget)
        return b"large" if budget is Budget.UNLIMITED else None

    async with harness() as test:
        test.applier.is_in_memory = is_in_memory
        test.ask("range", run, cost=Cost.RANGE, linearizable=False)
        await test.all_answered("range")
        assert test.answers == {"range": b"large"}
        assert budgets == list(Budget)[not is_in_memory :]


@pytest.mark.parametrize(("network_s", "rounds"), [(0.0002, 1), (0.0025, 3)])
async def test_rounds_overlap_only_over_a_slow_network(mock_clock, network_s, rounds):
    async with harness() as test:
        test.reads.network_s = lambda: network_s
        test.ask("first")
        test.confirm(0)
        tokens = []
        for number in range(5):
            test.ask(number)
            tokens.append(test.begin_round())
        assert tokens[rounds:] == [None] * (5 - rounds)
        assert not test.reads.is_turn_needed
        for token in tokens[:rounds]:
            test.end_round(token, 0)
        test.confirm(0)
        await test.all_answered("first", *range(5))


@pytest.mark.parametrize("leader", ["answers", "is unknown", "is lost"])
async def test_a_serializable_read_ahead_of_the_member_asks_the_leader(mock_clock, leader):
    async with harness() as test:
        test.applier.is_in_memory = True
        test.ask("current", linearizable=False, named_revision=1)
        test.ask("ahead", linearizable=False, named_revision=2)
        test.ask("linearizable", min_applied_index=9)
        assert set(test.answers) == {"current"}
        if leader == "answers":
            test.confirm(5)
            assert "ahead" not in test.answers
            test.advance(5, 0, applied_revision=2)
        else:
            if leader == "is lost":
                test.end_round(test.begin_round(), None)
            test.raft.leader = None
            assert test.begin_round() is None
        assert set(test.answers) == {"current", "ahead"}
