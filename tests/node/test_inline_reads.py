"""Small reads of tables that lie in memory: no other thread takes part."""

import threading

import pytest
from trio.testing import MockClock

from raftd import config
from raftd.store import CorruptRecord
from tests.node.read_harness import desk


async def answered_at_once(it, **options):
    """Return which of the reads has an answer when `release` returns."""
    threads = {}

    def run(name):
        def answer(_):
            threads[name] = threading.get_ident()
            return b""

        return answer

    for name, its_options in options.items():
        is_small = its_options.pop("is_small", False)
        it.ask(name, run(name), run_early=run(name) if is_small else None, **its_options)
    it.confirm(5)
    it.data.applied_index = 5
    it.reads.release(5, 5)
    at_once = set(it.answers)
    await it.all_answered(*options)
    assert {name for name, thread in threads.items() if thread == threading.get_ident()} == at_once
    return at_once


async def test_gets_and_small_ranges_are_read_where_they_arrive(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.reads.is_in_memory = True
        reads = {"get": {}, "few": {"scan": True, "is_small": True}, "all": {"scan": True}}
        assert await answered_at_once(it, **reads) == {"get", "few"}
        assert it.reads.served == 3


async def test_a_range_of_very_many_keys_leaves_the_loop_to_others(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.reads.is_in_memory = True
        it.data.keys = config.KEYS_COUNTED_HERE + 1
        assert await answered_at_once(it, get={}, few={"scan": True, "is_small": True}) == {"get"}


async def test_nothing_is_read_from_a_disk_there(mock_clock: MockClock) -> None:
    async with desk() as it:
        assert await answered_at_once(it, get={}) == set()


async def test_many_reads_leave_the_loop_to_others(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.reads.is_in_memory = True
        reads = {f"get {number}": {} for number in range(config.KEYS_READ_HERE // config.PAGE_KEYS + 1)}
        assert await answered_at_once(it, **reads) == set()


async def test_a_range_that_proves_long_goes_to_a_thread(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.reads.is_in_memory = True
        tried = []
        it.ask("range", scan=True, run_early=tried.append)
        it.confirm(5)
        it.data.applied_index = 5
        it.reads.release(5, 5)
        assert len(tried) == 1
        assert not it.answers
        await it.all_answered("range")


async def test_a_damaged_record_ends_the_node_and_not_the_caller(mock_clock: MockClock) -> None:
    def damaged(_):
        raise CorruptRecord("keys", "6b", "its checksum does not match")

    with pytest.RaisesGroup(CorruptRecord, flatten_subgroups=True):
        async with desk() as it:
            it.reads.is_in_memory = True
            it.ask("get", damaged, linearizable=False)
            assert not it.answers
            await it.all_answered("get")


async def test_readers_have_the_tables_committed_once_nobody_writes(mock_clock: MockClock) -> None:
    async with desk() as it:
        it.reads.is_in_memory = True
        it.ask("get", run_early=lambda _: b"")
        it.confirm(5)
        assert not it.reads.release(5, 3)
        mock_clock.jump(config.COMMIT_WHEN_QUIET_S)
        assert it.reads.release(5, 3)
        assert not it.reads.release(6, 3), "somebody has written again"
        it.reads.release(6, 6)
        mock_clock.jump(config.COMMIT_WHEN_QUIET_S)
        assert not it.reads.release(6, 6), "all is committed"
