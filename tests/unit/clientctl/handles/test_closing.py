"""What the table does not show of closed and cancelled handles."""

import asyncio
import gc
import warnings
import weakref
from zoneinfo import ZoneInfo

import pytest
import trio

from clientctl import aio, etcd3
from clientctl.errors import WaitCancelled
from clientctl.handles import program_code
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S, block_until
from tests.unit.clientctl.handles.subjects import following
from tests.unit.clientctl.three_clients import block, done, each_client


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def other(cluster):
    with cluster.client(timeout=BOUND_S) as client:
        yield client
        client.delete(all_keys=True)


@pytest.fixture
def warned():
    """Returns the warnings about locks."""
    gc.collect()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield lambda: [text for it in caught if "lock" in (text := str(it.message))]


@pytest.mark.parametrize("is_answered", [True, False])
@each_client
async def test_a_tick_that_is_being_claimed_at_close_is_delivered_or_logged(
    client, cluster, caplog, is_answered
):
    async def close_and_attempt(claim):
        ticks.close()
        await trio.lowlevel.checkpoint()
        return await attempt(claim) if is_answered else await trio.sleep_forever()

    ticks = client.every("ticks", seconds=0.001)
    schedule = getattr(ticks, "_iterator", ticks)
    attempt, schedule._attempt_claim = schedule._attempt_claim, close_and_attempt
    schedule._limits = type(schedule._limits)(release_timeout_s=BOUND_S if is_answered else 0)
    if is_answered:
        assert await done(client.txn([(await following(ticks)).held]))
    with pytest.raises(EOFError):
        await following(ticks)
    program_code.flush(BOUND_S)
    assert caplog.text.count("may have claimed the tick") == (not is_answered)


@each_client
async def test_a_tick_is_due_in_the_zone_of_its_schedule(client, cluster, other):
    zone = ZoneInfo("Europe/Berlin")
    other.put("ticks", "2024-01-01T12:00:00+00:00")
    tick = await following(client.every("ticks", cron="@midnight", timezone=zone, skip_missed=False))
    assert tick.due.isoformat() == "2024-01-02T00:00:00+01:00"
    assert other.get_value("ticks").startswith(b"2024-01-01T23:00:00+00:00 ")


@each_client
async def test_cancel_ends_later_waits_but_releases_nothing(client, cluster):
    lock, election = client.lock("lock"), client.election("election")
    async with block(lock) as held, block(election.campaign()) as leadership:
        lock.cancel()
        election.cancel()
        with pytest.raises(WaitCancelled):
            await done(lock.acquire())
        assert await done(client.txn([held.held, leadership.held]))
    with pytest.raises(WaitCancelled):
        await done(lock.acquire())
    with pytest.raises(WaitCancelled):
        await done(election.lead(print))


def test_the_block_of_a_cache_outlasts_its_asyncio_client(cluster):
    async def main():
        client = aio.Client(cluster.endpoints, timeout=BOUND_S)
        async with client.cache("c/") as cache:
            await client.close()
            await asyncio.sleep(0)
            return cache.is_stale

    assert asyncio.run(main())


def test_a_shared_lock_keeps_no_closed_asyncio_client(cluster):
    async def request():
        async with client, lock:
            return weakref.ref(client.on_trio)

    client = aio.Client(cluster.endpoints, timeout=BOUND_S)
    lock = client.lock("name")
    first, _ = asyncio.run(request()), asyncio.run(request())
    block_until(lambda: (gc.collect(), first() is None)[1])


@pytest.mark.parametrize(
    "take",
    [lambda it: it.lock("name"), lambda it: it.semaphore("name", 1), lambda it: it.election("e").campaign()],
)
def test_a_generator_that_is_collected_holds_until_its_block_ends(other, warned, take):
    def rows(cycle):
        with take(other) as held:
            try:
                yield
            finally:
                seen.append((held.lost, bool(other.txn([held.held]))))

    seen, cycle = [], []
    cycle.append(rows(cycle))
    next(cycle[0])
    gc.disable()  # or a server's thread might collect it
    try:
        del cycle
        gc.collect()
    finally:
        gc.enable()
    assert (seen, warned()) == ([(False, True)], [])


def test_an_async_generator_that_is_collected_does_not_warn(cluster, warned):
    async def rows(client, cycle):
        async with client.lock("name"):
            yield

    async def main():
        async with aio.Client(cluster.endpoints, timeout=BOUND_S) as client:
            cycle = []
            cycle.append(rows(client, cycle))
            await anext(cycle[0])
            del cycle
            gc.collect()
            async with client.lock("name", timeout=BOUND_S):
                pass

    asyncio.run(main())
    assert warned() == []


@pytest.mark.parametrize("way", ["block", "revocation"])
@each_client
async def test_a_lock_whose_lease_the_program_has_revoked_does_not_warn(client, cluster, caplog, warned, way):
    async with block(client.lease(600)) as lease:
        lock = client.lock("name", lease=lease)
        await done(lock.acquire())
        if way == "revocation":
            await done(client.lease_revoke(lease))
            del lock
    lock = None
    gc.collect()
    await done(client.put("meanwhile"))
    program_code.flush(BOUND_S)
    assert (warned(), "lost" in caplog.text) == ([], False)


def test_a_lock_of_etcd3_whose_lease_is_revoked_does_not_warn(cluster, warned):
    with etcd3.client(cluster.host, cluster.port) as client:
        lock = client.lock("name")
        assert lock.acquire()
        lock.lease.revoke()
        del lock
    assert warned() == []
