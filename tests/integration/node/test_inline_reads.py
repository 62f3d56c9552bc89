"""Small reads of tables in memory run on the event loop, without another thread."""

import threading

import pytest
from trio.testing import wait_all_tasks_blocked

from raftd.node import read_scheduler
from raftd.node.read import Budget, Cost, read_nothing
from raftd.shared import errors
from raftd.store import CorruptRecord, OverBudget
from tests.integration.node.read_harness import harness

pytestmark = pytest.mark.interpreted


async def answered_at_once(test, **options):
    """Return which of the reads are answered immediately."""
    threads = {}

    def run(name):
        def answer(*_):
            threads[name] = threading.get_ident()
            return b""

        return answer

    for name, its_options in options.items():
        test.ask(name, run(name), **its_options)
    test.confirm(5)
    test.advance(5, 3)
    at_once = set(test.answers)
    await test.all_answered(*options)
    assert {name for name, thread in threads.items() if thread == threading.get_ident()} == at_once
    return at_once


async def test_gets_and_small_ranges_are_read_where_they_arrive(mock_clock):
    async with harness() as test:
        test.applier.is_in_memory = True
        reads = {"get": {}, "few": {"cost": Cost.RANGE}, "all": {"cost": Cost.SCAN}}
        assert await answered_at_once(test, **reads) == {"get", "few"}
        assert test.reads.served == 3


async def test_nothing_is_read_from_a_disk_there(mock_clock):
    async with harness() as test:
        assert await answered_at_once(test, get={}) == set()


@pytest.mark.parametrize("is_inline_only", [True, False])
async def test_a_read_over_its_budget_leaves_the_loop(mock_clock, is_inline_only):
    def run(reader, budget):
        if budget is Budget.INLINE:
            raise OverBudget
        return b"large"

    async with harness() as test:
        test.applier.is_in_memory = True
        test.ask("range", run, cost=Cost.RANGE, linearizable=False, is_inline_only=is_inline_only)
        await test.all_answered("range")
        answer = test.answers["range"]
        assert (answer.code, answer.text) == errors.FETCH_SEPARATELY if is_inline_only else answer == b"large"


async def test_many_reads_are_served_in_slices_and_clients_take_turns(mock_clock):
    async with harness() as test:
        test.applier.is_in_memory, test.applier.rows_touched = True, read_scheduler.SLICE_ROWS // 2
        for number in range(5):
            test.ask(f"heavy {number}", linearizable=False, client="heavy")
        test.ask("light", linearizable=False, client="light")
        assert list(test.answers) == ["heavy 0", "heavy 1"]
        assert test.wakes
        test.reads.begin_slice()
        test.reads.dispatch()
        assert list(test.answers)[2:] == ["heavy 2", "light"]


async def test_only_a_barrier_is_answered_while_a_worker_has_the_state(mock_clock):
    async with harness() as test:
        test.applier.is_in_memory = test.applier.is_lent = True
        test.ask("get", linearizable=False)
        test.ask("barrier", read_nothing, linearizable=False)
        await wait_all_tasks_blocked()
        assert list(test.answers) == ["barrier"]
        test.applier.is_lent = False
        test.reads.dispatch()
        assert list(test.answers) == ["barrier", "get"]


async def test_a_damaged_record_ends_the_node_and_not_the_caller(mock_clock):
    def damaged(*_):
        raise CorruptRecord("keys", "6b", "its checksum does not match")

    with pytest.RaisesGroup(CorruptRecord, flatten_subgroups=True):
        async with harness() as test:
            test.applier.is_in_memory = True
            test.ask("get", damaged, linearizable=False)
            assert not test.answers
            await test.all_answered("get")
