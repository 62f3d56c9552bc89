"""Small reads of tables in memory run on the event loop, without another thread."""

import threading

import pytest
from trio.testing import MockClock

from raftd import config
from raftd.node.read import Cost
from raftd.store import CorruptRecord
from tests.node.read_harness import harness


async def answered_at_once(it, **options):
    """Return which of the reads are answered immediately."""
    threads = {}

    def run(name):
        def answer(*_):
            threads[name] = threading.get_ident()
            return b""

        return answer

    for name, its_options in options.items():
        it.ask(name, run(name), **its_options)
    it.confirm(5)
    it.advance(5, 5)
    at_once = set(it.answers)
    await it.all_answered(*options)
    assert {name for name, thread in threads.items() if thread == threading.get_ident()} == at_once
    return at_once


async def test_gets_and_small_ranges_are_read_where_they_arrive(mock_clock: MockClock) -> None:
    async with harness() as it:
        it.reads.is_in_memory = True
        reads = {"get": {}, "few": {"cost": Cost.RANGE}, "all": {"cost": Cost.SCAN}}
        assert await answered_at_once(it, **reads) == {"get", "few"}
        assert it.reads.served == 3


async def test_a_range_of_very_many_keys_leaves_the_loop_to_others(mock_clock: MockClock) -> None:
    async with harness() as it:
        it.reads.is_in_memory = True
        it.data.keys = config.INLINE_RANGE_TABLE_KEYS + 1
        assert await answered_at_once(it, get={}, few={"cost": Cost.RANGE}) == {"get"}


async def test_nothing_is_read_from_a_disk_there(mock_clock: MockClock) -> None:
    async with harness() as it:
        assert await answered_at_once(it, get={}) == set()


async def test_many_reads_leave_the_loop_to_others(mock_clock: MockClock) -> None:
    async with harness() as it:
        it.reads.is_in_memory = True
        reads = {f"get {number}": {} for number in range(config.INLINE_READ_KEYS // config.PAGE_KEYS + 1)}
        assert await answered_at_once(it, **reads) == set()


async def test_a_damaged_record_ends_the_node_and_not_the_caller(mock_clock: MockClock) -> None:
    def damaged(*_):
        raise CorruptRecord("keys", "6b", "its checksum does not match")

    with pytest.RaisesGroup(CorruptRecord, flatten_subgroups=True):
        async with harness() as it:
            it.reads.is_in_memory = True
            it.ask("get", damaged, linearizable=False)
            assert not it.answers
            await it.all_answered("get")


async def test_readers_trigger_a_flush_once_writes_stop(mock_clock: MockClock) -> None:
    async with harness() as it:
        it.reads.is_in_memory = True
        it.ask("get", needs_flush=False)
        it.confirm(5)
        assert not it.advance(5, 3)
        mock_clock.jump(config.IDLE_FLUSH_S)
        assert it.advance(5, 3)
        assert not it.advance(6, 3), "somebody has written again"
        it.advance(6, 6)
        mock_clock.jump(config.IDLE_FLUSH_S)
        assert not it.advance(6, 6), "all is committed"
