"""An operator sees each job of a queue in its true state, and can retry or remove it."""

import json
import os
from datetime import timedelta
from pathlib import Path

import pytest

from clientctl.errors import LeaseLost, OutcomeUnknown
from clientctl.job_queue import QueueStatus
from clientctl.requests import is_read_only, put_request
from tests.unit.clientctl.recipes.workers import drain, fail, fail_for_good
from tests.unit.clientctl.three_clients import block, done, each_client

SIZES = pytest.mark.parametrize("size", [1, 1000], ids=["moves", "waits in place"])
QUEUE_OF_0_5_0 = Path(__file__).parents[3] / "releases/43c3d62c-queue.jsonl"


@SIZES
@each_client
async def test_each_state_is_counted_and_listed(client, cluster, clock, size):
    async def ids(state):
        return [job.id for job in await done(queue.jobs(state))]

    queue, value = client.queue("q", retry_delay=60), "x" * size
    assert await done(queue.status()) == QueueStatus(0, 0, 0, 0, None)
    await done(queue.put(value, id="failed"))
    fail_for_good(cluster.other, "q")
    retried = await done(queue.put(value))
    await fail(queue)
    await done(queue.put(value, id="later", delay=3600))
    for job_id in ("running", "ready"):
        await done(queue.put(value, id=job_id))
    clock.now += timedelta(seconds=10)
    async with block(queue.take()):
        assert await done(queue.status()) == QueueStatus(1, 2, 1, 1, 10)
        by_state = [await ids(state) for state in ("ready", "delayed", "running", "failed")]
        assert by_state == [["ready"], [retried, "later"], ["running"], ["failed"]]
        jobs = {job.id: job for job in await done(queue.jobs())}
        assert f"(process {os.getpid()} on " in jobs["running"].holder
        assert (jobs[retried].attempts, jobs[retried].error) == (1, "ZeroDivisionError")
        assert jobs[retried].time == clock.now + timedelta(seconds=50)
        assert {job.value for job in jobs.values()} == {value.encode()}
    clock.now += timedelta(seconds=60)
    assert await done(queue.status()) == QueueStatus(2, 1, 0, 1, 70)
    assert sorted(await ids("ready")) == sorted(["ready", retried])


async def test_pages_have_each_job_once(on_trio):
    queue = on_trio.queue("q")
    ids = [await queue.put("", delay=600 * (number >= 40)) for number in range(75)]
    listed, after = [], ""
    while page := await queue.jobs(limit=33, after=after):
        listed, after = listed + [job.id for job in page], page[-1].position
    assert listed == ids


async def test_the_status_reads_no_value_of_a_job(on_trio, monkeypatch):
    async def noting(request, **options):
        replies.append(await execute(request, **options))
        return replies[-1]

    queue, replies, execute = on_trio.queue("q", retry_delay=600), [], on_trio.execute_range
    for _ in range(3):
        await queue.put("secret" * 100)
    await fail(queue)
    monkeypatch.setitem(vars(on_trio), "execute_range", noting)
    monkeypatch.setitem(vars(on_trio), "execute_txn", None)
    assert (await queue.status()).ready == 2
    assert replies
    assert "secret" not in repr(replies)


@pytest.mark.parametrize("size", [1, 1000, 1536 * 1024 - 400], ids=["small", "large", "too large to move"])
@pytest.mark.parametrize("job_id", [None, "name"])
async def test_only_a_failed_job_is_retried_and_its_count_starts_again(on_trio, cluster, size, job_id):
    queue = on_trio.queue("q")
    job_id = await queue.put("x" * size, id=job_id)
    assert not await queue.retry(job_id)
    for _ in range(2):
        fail_for_good(cluster.other, "q")
        assert ((await queue.status()).failed, await drain(queue)) == (1, [])
        assert [await queue.retry(job_id), await queue.retry(job_id)] == [True, False]
        assert [(job.id, job.state, job.error) for job in await queue.jobs()] == [(job_id, "ready", "")]
    assert await drain(queue) == [(b"x" * size, 1)]
    assert cluster.other.get_dict("") == {}


@SIZES
@pytest.mark.parametrize("options", [{}, {"id": "name", "unique_for": 600}], ids=["unnamed", "named"])
@pytest.mark.parametrize("state", ["ready", "delayed", "retried", "failed"])
async def test_a_removed_job_leaves_no_key(on_trio, cluster, size, options, state):
    queue = on_trio.queue("q", retry_delay=600)
    job_id = await queue.put("x" * size, delay=600 * (state == "delayed"), **options)
    if state == "retried":
        await fail(queue)
    elif state == "failed":
        fail_for_good(cluster.other, "q")
    assert [await queue.remove(job_id), await queue.remove(job_id)] == [True, False]
    assert cluster.other.get_dict("") == {}


@each_client
async def test_the_worker_of_a_removed_job_writes_nothing(client, cluster):
    async def work():
        async with block(queue.take()) as job:
            job.on_success(put_request("result"))
            assert cluster.other.queue("q").remove(job.id)

    queue = client.queue("q")
    await done(queue.put("job"))
    with pytest.raises(LeaseLost):
        await work()
    assert cluster.other.get_dict("") == {}


async def test_a_worker_without_a_reply_does_not_take_a_removal_for_its_own(on_trio, cluster, monkeypatch):
    async def lose_the_request(request):
        monkeypatch.undo()
        assert not is_read_only(request)
        assert cluster.other.queue("q").remove("name")
        raise OutcomeUnknown(14, "connection lost")

    async def work():
        async with queue.take():
            monkeypatch.setitem(vars(on_trio), "execute_txn", lose_the_request)

    queue = on_trio.queue("q")
    await queue.put("job", id="name")
    with pytest.raises(LeaseLost):
        await work()


async def test_a_queue_of_0_5_0_opens_whole(on_trio, cluster, clock):
    for record in map(json.loads, QUEUE_OF_0_5_0.read_text().splitlines()):
        await on_trio.put(record["key"], record["value"])
    queue = on_trio.queue("q")
    assert {job.value[:5]: (job.state, job.attempts) for job in await queue.jobs()} == {
        b"small": ("delayed", 1),
        b"large": ("delayed", 1),
        b"later": ("delayed", 0),
        b"died": ("ready", 1),
        b"plain": ("ready", 0),
        b"named": ("ready", 0),
    }
    assert await queue.status() == QueueStatus(3, 3, 0, 0, 0)
    assert await queue.remove("name")
    clock.now += timedelta(days=1)
    taken = {value[:5]: attempts for value, attempts in await drain(queue)}
    assert taken == {b"small": 2, b"large": 2, b"later": 1, b"died": 2, b"plain": 1}
    assert cluster.other.get_dict("") == {}
