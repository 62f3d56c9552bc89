"""A semaphore has at most `limit` holders, and serves them in order."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from itertools import permutations

import pytest
import trio

from clientctl.errors import InvalidRequest, LeaseLost, WaitTimeout
from clientctl.recipes.callers import Caller
from tests.support.waiting import until
from tests.unit.clientctl.three_clients import block, done, each_client, together, with_clients


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("limit", [2, 1, 3])
@each_client
async def test_the_limit_is_reached_and_not_exceeded(client, cluster, limit):
    semaphore = client.semaphore("pool", limit)
    for _ in range(limit):
        assert await done(semaphore.acquire(blocking=False))
    assert not await done(semaphore.acquire(blocking=False))
    with pytest.raises(WaitTimeout):
        async with block(client.semaphore("pool", limit, timeout=0)):
            pass
    await done(semaphore.release())
    async with block(semaphore) as permit:
        assert (permit.lost, semaphore.lost, semaphore.key) == (False, False, permit.key)
        assert cluster.other.txn([permit.held]).succeeded
    assert permit.lost
    assert not cluster.other.txn([permit.held]).succeeded
    for _ in range(limit - 1):
        await done(semaphore.release())
    with pytest.raises(RuntimeError, match="not acquired"):
        await done(semaphore.release())


@pytest.mark.slow
@each_client
async def test_callers_that_share_it_have_a_permit_each(client, cluster):
    semaphore, inside = client.semaphore("pool", 3), set()

    async def use():
        async with block(semaphore) as permit:
            inside.add(permit.key)
            await done(client.put("work", ""))
            assert len(inside) <= 3
            assert (semaphore.key, permit.lost) == (permit.key, False)
            inside.remove(permit.key)

    await together(client, *[use] * 12)
    assert cluster.other.get_dict("pool/") == {}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
async def test_any_release_admits_the_next_in_line(on_trio, order):
    permits, served = [on_trio.semaphore("pool", 3, ttl=600) for _ in range(6)], []

    async def acquire(number):
        await permits[number].acquire()
        served.append(number)

    async with trio.open_nursery() as tasks, on_trio.watch("pool/", prefix=True) as arrivals:
        for number in range(6):
            tasks.start_soon(acquire, number)
            await anext(arrivals)
        await until(lambda: len(served) == 3)
        for count, number in enumerate(order, 4):
            await permits[number].release()
            await until(lambda count=count: len(served) >= count)
            assert sorted(served) == list(range(count))


@each_client
async def test_release_leaves_the_permit_of_a_block_alone(client, cluster):
    semaphore = client.semaphore("pool", 2)
    await done(semaphore.acquire())
    async with block(semaphore) as permit:
        await done(semaphore.release())
        with pytest.raises(RuntimeError, match="not acquired"):
            await done(semaphore.release())
        assert list(cluster.other.get_dict("pool/")) == [permit.key]


@each_client
async def test_a_lost_permit_is_raised(client, cluster):
    semaphore = client.semaphore("pool", 2, ttl=600)
    await done(semaphore.acquire())
    cluster.other.lease_revoke(semaphore.lease.id)
    assert not cluster.other.txn([semaphore.held]).succeeded
    with pytest.raises(LeaseLost):
        await done(semaphore.release())


@each_client
async def test_bad_arguments_and_stray_keys_are_reported(client, cluster):
    for limit in (0, -1, 1.5, "2"):
        with pytest.raises((TypeError, ValueError), match="limit must be"):
            client.semaphore("pool", limit)
    for key in ("pool/a", "pool/b"):
        cluster.other.put(key, "")
    with pytest.raises(InvalidRequest, match="would wait forever for the key 'pool/b'"):
        await done(client.semaphore("pool", 2).acquire())


@pytest.mark.parametrize("kind_of_lock", ["lock", "semaphore"])
@each_client
async def test_a_caller_whose_acquire_failed_releases_nothing(client, cluster, kind_of_lock):
    shared = client.lock("pool") if kind_of_lock == "lock" else client.semaphore("pool", 1)

    async def careless():
        assert not await done(shared.acquire(blocking=False))
        with pytest.raises(RuntimeError, match="not acquired by this caller"):
            await done(shared.release())

    await done(shared.acquire())
    await together(client, careless)
    assert not await done(shared.acquire(blocking=False))
    assert cluster.other.txn([shared.held]).succeeded
    await done(shared.release())


@with_clients("asyncio")
async def test_a_permit_belongs_to_the_caller_and_not_to_the_task_of_shield(client, cluster):
    semaphore = client.semaphore("pool", 2)

    async def quick():
        await asyncio.shield(semaphore.acquire())
        await asyncio.shield(semaphore.release())

    await asyncio.shield(semaphore.acquire())
    key = semaphore.key
    await together(client, quick)
    assert list(cluster.other.get_dict("pool/")) == [key]


def test_a_block_that_changes_threads_releases_its_own_permit(cluster):
    """That is how FastAPI runs a dependency."""
    semaphore = cluster.other.semaphore("pool", 2)

    def dependency():
        with semaphore as permit:
            yield permit

    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other:
        first, second = dependency(), dependency()
        permits = [one.submit(next, first).result(), other.submit(next, second).result()]
        other.submit(next, first, None).result()
        assert [permit.lost for permit in permits] == [True, False]
        one.submit(next, second, None).result()


@pytest.mark.parametrize("limit", [1, 2])
@each_client
async def test_new_permit_needs_no_inference_of_the_caller(client, cluster, monkeypatch, limit):
    monkeypatch.delattr(Caller, "of_method")
    semaphore = client.semaphore("pool", limit)
    *permits, late = (semaphore.new_permit() for _ in range(limit + 1))
    for permit in permits:
        assert await done(permit.acquire())
    assert not await done(late.acquire(blocking=False))
    with pytest.raises(RuntimeError, match="not acquired"):
        await done(late.release())
    await done(permits.pop(0).release())
    async with block(late):
        assert set(cluster.other.get_dict("pool/")) == {permit.key for permit in (*permits, late)}
    for permit in permits:
        await done(permit.release())
