"""What the table does not show of dropped and shared handles."""

import asyncio
import copy
import gc
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from clientctl import aio, etcd3, sync
from clientctl.errors import ClientClosed, Compacted, WaitTimeout
from raftd.testing import Cluster
from tests.support.interruptions import at_line
from tests.support.waiting import BOUND_S, block_until
from tests.unit.clientctl.three_clients import block, done, each_client, following


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def other(cluster):
    with cluster.client(timeout=BOUND_S) as client:
        yield client
        client.delete(all_keys=True)


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.election("e").campaign("me"),
        lambda client: client.lease(5),
        lambda client: client.queue("q").take(),
    ],
    ids=["campaign", "lease", "take"],
)
@each_client
async def test_a_bare_call_warns_at_its_line(client, cluster, call):
    with pytest.warns(RuntimeWarning, match="was never entered") as warned:
        call(client)
    assert [it.filename for it in warned] == [__file__]


@pytest.mark.parametrize("take", [lambda it: it.lock("name"), lambda it: it.semaphore("name", 1)])
def test_a_lock_on_a_dropped_exit_stack_stays_held(cluster, other, take):
    def enter():
        held = ExitStack().enter_context(take(client))
        gc.collect()
        return held

    with cluster.client() as client:
        with pytest.warns(ResourceWarning, match="'name' is still held"):
            held = enter()
        assert not held.lost
        assert other.get("name/", prefix=True).count == 1


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*was never entered")
@pytest.mark.parametrize(
    "take",
    [lambda it, name: it.semaphore(name, 1, ttl=600), lambda it, name: it.election(name, ttl=600).campaign()],
)
def test_a_with_statement_holds_nothing_after_ctrl_c_at_any_line(other, take):
    def interrupt():
        raise KeyboardInterrupt

    def hold():
        with take(other, f"names/{number}"):
            pass

    number = 1
    while at_line(number, interrupt, hold):
        number += 1
    gc.collect()
    block_until(lambda: not other.get("names/", prefix=True).count)


@each_client
@pytest.mark.slow
async def test_the_loss_of_a_lock_that_nobody_can_check_is_logged(client, cluster, other, caplog):
    with pytest.warns(ResourceWarning, match="is still held"):
        await done(client.lock("name", ttl=1).acquire())
    for found in other.get("name/", prefix=True).kvs:
        other.lease_revoke(found.lease)
    while "the lock 'name' is lost" not in caplog.text:
        await done(client.get("name"))


def test_a_dropped_client_closes_once_it_holds_nothing(cluster, other):
    client = sync.Client(cluster.endpoints, timeout=BOUND_S)
    thread, locks = client.thread, [client.lock("name")]
    locks[0].acquire()
    del client
    locks[0].release()

    def drop():
        locks.clear()
        gc.collect()
        return thread.over.is_set

    with pytest.warns(ResourceWarning, match="unclosed"):
        block_until(drop)


@each_client
async def test_closing_a_client_loses_its_lock_and_leaves_it_to_expire(client, cluster, other):
    async with block(type(client)(cluster.endpoints, timeout=BOUND_S)) as closing:
        lock = closing.lock("name", ttl=600)
        await done(lock.acquire())
    assert lock.lost
    assert other.get("name/", prefix=True).count == 1


@each_client
async def test_a_closed_cache_stays_readable(client, cluster, other):
    other.put("c/a", "1")
    async with block(client.cache("c/")) as cache:
        pass
    assert (cache["c/a"], cache.is_stale) == (b"1", True)


def test_a_dropped_watch_or_cache_needs_no_collection(other):
    """One for each request would otherwise pile up between two full collections."""
    gc.disable()
    try:
        handles = [weakref.ref(other.watch("k")), weakref.ref(other.cache("k"))]
        block_until(lambda: [it() for it in handles] == [None] * 2 and not other.on_trio._watches._watches)
    finally:
        gc.enable()


@each_client
async def test_a_watch_that_has_raised_is_collected(client, cluster, other):
    async def fail():
        watch = client.watch("k", start_revision=1)
        with pytest.raises(Compacted):
            await following(watch)
        return weakref.ref(watch)

    other.put("k", "v")
    other.compact(other.put("k", "v").header.revision)
    left = await fail()
    await done(client.get("k"))  # the client's thread has finished with it
    gc.collect()
    assert left() is None


def test_a_cancelled_close_is_finished_before_its_event_loop_ends(cluster):
    async def main():
        await client.get("k")
        thread, may_close = client.thread, threading.Event()
        thread.call_soon(lambda: may_close.wait(BOUND_S))
        closing = asyncio.ensure_future(client.close())
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])
        asyncio.get_running_loop().call_soon(may_close.set)
        return thread

    client = aio.Client(cluster.endpoints, timeout=BOUND_S)
    assert asyncio.run(main()).over.is_set


def test_the_blocks_of_an_asyncio_client_count_from_its_last_opening(cluster):
    async def main():
        await client.__aenter__()
        await client.close()
        async with client:
            await client.get("k")
        await client.get("k")

    client = copy.deepcopy(aio.Client(cluster.endpoints, timeout=BOUND_S))  # as for a spawned process
    with pytest.raises(ClientClosed):
        asyncio.run(main())


def test_a_loop_that_is_running_ends_with_its_client(cluster, other):
    other.put("k", "v")
    with cluster.client(timeout=BOUND_S) as client:
        assert [client.close() for _ in client.watch("k", start_revision=other.get("k").header.revision)] == [
            None
        ]


def test_a_second_reader_of_a_watch_has_its_own_timeout(other):
    with other.watch("k") as watch, ThreadPoolExecutor(1) as threads:
        first = threads.submit(next, watch)
        block_until(watch._fill_lock.locked)
        with pytest.raises(WaitTimeout, match=r"0\.001 s"):
            watch.receive(timeout=0.001)
        other.put("k", "v")
        assert first.result(BOUND_S).kv.value == b"v"


def test_event_loops_of_several_threads_share_a_client(cluster):
    client = aio.Client(cluster.endpoints, timeout=BOUND_S)

    async def request():
        async with client:
            return await client.get_value("k", b"none")

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(lambda _: asyncio.run(request()), range(12))) == [b"none"] * 12


def test_callbacks_of_threads_get_ids_of_their_own(cluster, monkeypatch):
    """Every thread is held up where its callback's thread starts, until all have got there."""
    together, start = threading.Barrier(3), threading.Thread.start

    def start_together(thread):
        if thread.name == "etcd3-watch":
            together.wait(BOUND_S)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_together)
    with etcd3.client(cluster.host, cluster.port) as client, ThreadPoolExecutor(3) as threads:
        assert len(set(threads.map(lambda _: client.add_watch_callback("k", print), range(3)))) == 3


@pytest.mark.slow
def test_a_callback_needs_no_reference(cluster, other):
    got = []
    client = etcd3.client(cluster.host, cluster.port)
    client.add_watch_callback("k", got.append)
    running = weakref.ref(client._client)
    del client
    gc.collect()
    other.put("k", "v")
    assert block_until(lambda: got)[0].events[0].value == b"v"
    running().close()


EXITS_WITH_OPEN_HANDLES = """
import asyncio, contextlib, sys
from clientctl import aio, sync

def leave_open():
    client = sync.Client(sys.argv[1])
    client.lock("a").acquire()
    contextlib.ExitStack().enter_context(client.election("b").campaign())
    return client.watch("k"), client.cache("k"), client.lock("c").__enter__()

async def main():
    await aio.Client(sys.argv[1]).lock("d").acquire()

kept = leave_open()
asyncio.run(main())
"""


@pytest.mark.slow
def test_open_handles_do_not_delay_the_exit(cluster):
    command = [sys.executable, "-c", EXITS_WITH_OPEN_HANDLES, cluster.endpoint]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=BOUND_S)
    assert (ended.returncode, ended.stderr) == (0, "")
