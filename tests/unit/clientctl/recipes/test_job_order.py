"""Which job a worker gets next, and what it has to read to find it."""

from contextlib import AsyncExitStack, suppress
from datetime import timedelta

import pytest
import trio

from clientctl import Client, config
from clientctl.errors import LeaseLost, WaitTimeout
from clientctl.recipes.queue import index as job_index
from clientctl.requests import put_request
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.recipes.workers import drain, fail


async def values_of(queue):
    return [value.decode() for value, _ in await drain(queue)]


@pytest.mark.parametrize("size", [0, 1000])
@pytest.mark.parametrize("is_followed", [False, True])
async def test_jobs_are_taken_in_the_order_in_which_they_became_ready(on_trio, clock, is_followed, size):
    queue = on_trio.queue("q", retry_delay=15)
    await queue.put("retry at 15".rjust(size))
    await fail(queue)
    for delay in (35, 5):
        await queue.put(f"due at {delay}", delay=delay)
    for second in range(0, 50, 10):
        await queue.put(f"put at {second}")
        clock.now += timedelta(seconds=10)
    taken = await values_of(queue if is_followed else on_trio.queue("q", ttl=600))
    assert [int(value.split()[-1]) for value in taken] == [0, 5, 10, 15, 20, 30, 35, 40]


@pytest.mark.parametrize("delay", [0, 1])
async def test_no_attempt_stores_a_large_job_again(on_trio, clock, delay):
    queue = on_trio.queue("q", retry_delay=0)
    await queue.put(bytes(1000), delay=delay)
    clock.now += timedelta(seconds=delay)
    stored = (await on_trio.get("q/jobs/", prefix=True)).kvs
    for _ in range(3):
        await fail(queue)
    assert (await on_trio.get("q/jobs/", prefix=True)).kvs == stored


@pytest.mark.parametrize("value", [b"job", bytes(1000)], ids=["small", "large"])
@pytest.mark.parametrize("chosen", [None, "chosen"])
async def test_a_retried_job_keeps_its_id_and_leaves_nothing_behind(on_trio, chosen, value):
    queue = on_trio.queue("q", retry_delay=0)
    job_id = await queue.put(value, id=chosen)
    for _ in range(2):
        await fail(queue)
        await queue.put("duplicate", id=job_id)
    async with queue.take() as job:
        assert (job.id, job.value, job.attempts) == (job_id, value, 3)
    assert await on_trio.get_dict("") == {}


async def test_a_retry_does_not_bring_back_a_deleted_job(on_trio):
    queue = on_trio.queue("q")
    await queue.put("job")
    async with queue.take() as job:
        await on_trio.delete("q/jobs/", prefix=True)
        job.retry_after(0)
    assert await queue.length() == 0


async def test_the_jobs_of_earlier_releases_are_taken_when_they_are_due(on_trio, clock):
    queue, now_ms = on_trio.queue("q"), clock.now.timestamp() * 1000
    for number, (digit, due_ms) in enumerate([("0", now_ms + 60_000), ("f", 0), ("0", 0)]):
        position = f"{number:020d}-{digit * 16}"
        record = put_request(f"q/attempts/{position}", f"0 {due_ms:.0f} ")
        await on_trio.txn([], [put_request(f"q/jobs/{position}", str(number)), record])
    await queue.put("new")
    assert await values_of(queue) == ["1", "2", "new"]
    clock.now += timedelta(minutes=1)
    assert await values_of(queue) == ["0"]


@pytest.mark.parametrize("kind", ["ready", "ids", "due soon", "due tomorrow", "retried"])
async def test_a_new_worker_reads_only_the_front_of_a_backlog(on_trio, cluster, clock, monkeypatch, kind):
    queue, keys_read = on_trio.queue("q", retry_delay=5), []
    for number in range(3 * config.JOBS_FIRST_PAGE):
        delay = {"due soon": 5, "due tomorrow": 86400}.get(kind, 0)
        await queue.put("backlog", delay=delay, id=str(number) if kind == "ids" else None)
        if kind == "retried":
            await fail(queue)
    await queue.put("ready")
    monkeypatch.setattr(job_index.JobIndex, "add_all", noting(keys_read, job_index.JobIndex.add_all))
    async with Client(cluster.endpoints, timeout=BOUND_S) as worker, worker.queue("q").take(timeout=0):
        assert 0 < len(keys_read) <= 2 * config.JOBS_FIRST_PAGE + 1


def noting(keys, add_all):
    return lambda index, found: (keys.extend(found), add_all(index, found))


@pytest.mark.parametrize("delay", [0, 5])
async def test_a_worker_that_forgets_jobs_finds_them_again(on_trio, clock, monkeypatch, delay):
    monkeypatch.setattr(job_index, "JOBS_KNOWN_MAX", 2)
    queue, values = on_trio.queue("q"), list(map(str, range(12)))
    await drain(queue)
    for value in values:
        await queue.put(value, delay=delay, id=value)
    clock.now += timedelta(seconds=delay)
    assert await values_of(queue) == values


async def die_with(client, count):
    """Take jobs, and lose them as a dead process does."""
    with suppress(LeaseLost):
        async with Client(client.endpoints, timeout=BOUND_S) as worker, AsyncExitStack() as held:
            jobs = [await held.enter_async_context(worker.queue("q", ttl=600).take()) for _ in range(count)]
            await worker.lease_revoke(jobs[0].lease.id)
            jobs[0].lease.refused()
            await trio.sleep_forever()


@pytest.mark.parametrize(("deaths", "limit_s", "is_alone"), [(1, 600, False), (2, 600, True), (2, 0, False)])
async def test_a_job_whose_workers_keep_dying_runs_alone(
    on_trio, cluster, monkeypatch, deaths, limit_s, is_alone
):
    monkeypatch.setattr("clientctl.recipes.queue.isolation.JOB_ISOLATION_MAX_S", limit_s)
    queue = on_trio.queue("q", ttl=600)
    for value in ("first", "second", "fresh"):
        await queue.put(value)
    for _ in range(deaths):
        await die_with(cluster, 2)
    async with queue.take():
        assert await values_of(queue) == ([] if is_alone else ["second", "fresh"])
    if is_alone:
        async with queue.take():
            assert await values_of(queue) == []
        assert await values_of(queue) == ["fresh"]


async def test_a_job_that_must_run_alone_starts_when_the_others_have_ended(on_trio, cluster, monkeypatch):
    monkeypatch.setattr("clientctl.recipes.queue.isolation.JOB_ISOLATION_MAX_S", 1000 * BOUND_S)
    monkeypatch.setattr("clientctl.recipes.queue.dispatcher.JOBS_LINGER_S", 1000 * BOUND_S)
    queue = on_trio.queue("q", ttl=600)
    for value in ("long", "suspect"):
        await queue.put(value)

    async def wait_for_the_suspect():
        async with queue.take() as job:
            assert (job.value, first.lost) == (b"suspect", True)

    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as tasks, queue.take() as first:
            for _ in range(2):
                await die_with(cluster, 1)
            tasks.start_soon(wait_for_the_suspect)
            with pytest.raises(WaitTimeout):
                await queue.take(timeout=0).__aenter__()
