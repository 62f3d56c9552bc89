"""The event loop leaves the tables to workers while they are read from the disk, and only then."""

import math
import resource
import threading
from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from raftd.kv.schema.log_entry import Kind
from raftd.node import page_cache
from raftd.node.page_cache import COLD_S_MAX, COLD_S_PER_FAULT, WARM_UP_CHUNK_BYTES, PageCache, major_faults
from raftd.node.read_workers import ReadBatch
from raftd.shared.pb.rpc_pb2 import PutRequest
from raftd.store import NeedsWorker
from raftd.store.limits import ROWS_PER_CACHE_CHECK, ROWS_PER_LOOKUP
from tests.integration.node.harness import flush, running_nodes, submit
from tests.support.waiting import until

CHUNKS = 3


class Faults:
    count = 0


@pytest.fixture
def faults(monkeypatch):
    made = Faults()
    monkeypatch.setattr(page_cache, "major_faults", lambda: made.count)
    return made


@pytest.fixture
def offsets(monkeypatch):
    """What the warm-ups have read."""
    found = []
    monkeypatch.setattr(PageCache, "_read", lambda _, offset: found.append(offset))
    return found


async def remedy(cache):
    async with trio.open_nursery() as nursery:
        cache.check()
        cache.warm_up_or_warn(nursery)


@pytest.mark.parametrize(("number", "cold_s"), [(1, COLD_S_PER_FAULT), (10**6, COLD_S_MAX)])
async def test_the_cache_is_cold_for_as_long_as_its_faults_warrant(
    tmp_path, mock_clock, faults, number, cold_s
):
    cache = PageCache(tmp_path, lambda: 1 << 60)
    assert cache.check(), "the size does not matter"
    faults.count += number
    assert not cache.check()
    mock_clock.jump(0.9 * cold_s)
    assert not cache.check()
    mock_clock.jump(0.2 * cold_s)
    assert cache.check()


async def test_a_database_that_fits_is_read_in_after_a_reboot_and_after_an_eviction(
    tmp_path, autojump_clock, faults, offsets
):
    faults.count = 5
    cache = PageCache(tmp_path, lambda: CHUNKS * WARM_UP_CHUNK_BYTES)
    await remedy(cache)
    assert offsets == [number * WARM_UP_CHUNK_BYTES for number in range(CHUNKS)]
    for pause_s, warm_ups in ((0, 1), (page_cache.REMEDY_INTERVAL_S, 2)):
        await trio.sleep(pause_s)
        faults.count += 1000
        await remedy(cache)
        assert len(offsets) == warm_ups * CHUNKS


async def test_a_lack_of_memory_is_logged_once(tmp_path, autojump_clock, faults, offsets):
    cache = PageCache(tmp_path, lambda: 1 << 60)
    with capture_logs() as lines:
        for _ in range(2):
            faults.count += 1000
            await remedy(cache)
    assert ["add memory" in line["remedy"] for line in lines] == [True]
    assert not offsets


async def test_memory_is_short_only_while_the_faults_last(tmp_path, autojump_clock, faults):
    cache, found = PageCache(tmp_path, lambda: 1), []
    for number in (1000, 1000, 1000, 0, 0, 1000):
        faults.count += number
        cache.check()
        found.append(cache.lacks_memory)
        await trio.sleep(0.6 * page_cache.SHORTAGE_S)
    assert found == [False, False, True, True, False, False]


def test_each_thread_counts_its_own_faults(monkeypatch):
    monkeypatch.setattr(resource, "getrusage", lambda who: SimpleNamespace(ru_majflt=who))
    assert major_faults() == resource.RUSAGE_THREAD


@pytest.mark.parametrize("reader", ["apply", "range", "view", "another thread"])
async def test_only_faults_on_the_tables_make_them_cold(tmp_path, monkeypatch, reader):
    monkeypatch.setattr(page_cache, "COLD_S_MAX", math.inf)
    async with running_nodes(tmp_path, 1, threads=True) as nodes:
        node, loop, faults = await nodes.leader(), threading.get_ident(), count(step=10**6)
        applier = node.applier
        await submit(node, Kind.PUT, PutRequest(key=b"k").SerializeToString())
        await until(lambda: applier.is_readable)
        monkeypatch.setattr(
            page_cache, "major_faults", lambda: next(faults) * (threading.get_ident() != loop)
        )
        if reader == "apply":
            await trio.to_thread.run_sync(applier._work, tuple)
        elif reader == "range":
            await node.reads.workers.run(ReadBatch([], budget=None))
        elif reader == "view":
            with closing(await applier.view()) as view:
                await trio.to_thread.run_sync(applier._read_view, id, view)
        else:
            await trio.to_thread.run_sync(page_cache.major_faults)
        assert applier.page_cache.check() == (reader == "another thread")


@pytest.mark.parametrize("way", ["one by one", "in a batch", "scan"])
async def test_an_attempt_ends_soon_after_its_first_page_fault(tmp_path, autojump_clock, monkeypatch, way):
    async with running_nodes(tmp_path, 1) as nodes:
        node = await nodes.leader()
        for number in range(ROWS_PER_CACHE_CHECK + 1):
            await submit(node, Kind.PUT, PutRequest(key=b"%d" % number).SerializeToString())
        await flush(node)
        await until(lambda: node.applier.tables.count("keys"))
        tables = node.applier.tables
        keys = [key + b"absent" for key, _ in tables.scan("keys", b"")][
            : 2 * ROWS_PER_CACHE_CHECK // ROWS_PER_LOOKUP
        ]
        work = {
            "one by one": lambda: [tables.get("keys", key) for key in keys],
            "in a batch": lambda: tables.get_all("keys", keys),
            "scan": lambda: list(tables.scan("keys", b"")),
        }[way]
        tables.attempt(1 << 20, work)
        monkeypatch.setattr(page_cache, "major_faults", count(1).__next__)
        with pytest.raises(NeedsWorker):
            tables.attempt(1 << 20, work)
        assert not node.applier.is_in_memory
