"""`Queue.work` outlives its handlers' failures, drops no job, and finishes its running jobs when stopped."""

import asyncio
import threading
from datetime import timedelta

import pytest
import trio

from clientctl import sync
from clientctl.errors import InvalidRequest, NotDone
from clientctl.recipes.queue import worker
from clientctl.requests import put_request
from raftd.shared import errors
from tests.support.waiting import BOUND_S, block_until, until
from tests.unit.clientctl.three_clients import done, each_async_client, each_client, together


def handler_for(client, function):
    """Return `function` as the kind of handler that this client takes."""

    async def handle(job):
        function(job)

    return function if isinstance(client, sync.Client) else handle


async def forever():
    await (trio.Event if trio.lowlevel.in_trio_task() else asyncio.Event)().wait()


def summary(cluster):
    return [(job.value, job.state, job.attempts, job.error) for job in cluster.other.queue("q").jobs()]


@each_client
async def test_a_job_that_keeps_failing_is_kept_with_its_last_error(client, cluster, caplog):
    def handle(job):
        job.on_success(put_request(b"done/" + job.value))
        if job.attempts == 3:
            queue.stop()
        if job.value == b"bad":
            raise LookupError(f"attempt {job.attempts}")

    queue = client.queue("q", retry_delay=0)
    for value in ("bad", "good"):
        await done(queue.put(value))
    await done(queue.work(handler_for(client, handle), max_attempts=3))
    assert summary(cluster) == [(b"bad", "failed", 3, "LookupError: attempt 3")]
    assert list(cluster.other.get_dict("done/")) == [b"done/good"]
    assert await done(queue.length()) == 0
    block_until(lambda: "kept as failed" in caplog.text and "attempt 3" in caplog.text)


@each_client
async def test_a_postponement_is_not_a_failure(client, cluster):
    def handle(job):
        seen.append((job.attempts, job.failures))
        if job.attempts == 2:
            raise LookupError
        job.retry_after(0) if job.attempts < 5 else queue.stop()

    queue, seen = client.queue("q", retry_delay=0), []
    await done(queue.put("job"))
    await done(queue.work(handler_for(client, handle), max_attempts=2))
    assert seen == [(1, 0), (2, 0), (3, 1), (4, 1), (5, 1)]
    assert cluster.other.get_dict("") == {}


@each_client
async def test_attempts_that_0_5_0_has_postponed_are_not_failures(client, cluster):
    queue = client.queue("q")
    cluster.other.put(f"q/attempts/{await done(queue.put('job'))}", "7 1 ")
    await done(queue.work(lambda job: queue.stop()))  # every client can run a plain function
    assert cluster.other.get_dict("") == {}


async def test_a_job_whose_workers_die_is_kept_as_failed(on_trio, cluster):
    async def handle(job):
        seen.append(job.value)
        if job.value == b"fatal":
            await on_trio.lease_revoke(job.lease.id)
        else:
            queue.stop()

    queue, seen = on_trio.queue("q", retry_delay=0), []
    await queue.put("fatal")
    async with trio.open_nursery() as tasks:
        tasks.start_soon(lambda: queue.work(handle, max_attempts=2))
        await until(lambda: cluster.other.queue("q").status().failed)
        await queue.put("last")
    assert seen == [b"fatal", b"fatal", b"last"]
    assert summary(cluster) == [(b"fatal", "failed", 2, "the worker died, or lost its claim")]


@each_client
async def test_a_stopped_worker_finishes_its_running_jobs_and_takes_no_other(client, cluster):
    def meet(job):
        if all_running.wait(BOUND_S) == 0:
            queue.stop()
        all_running.wait(BOUND_S)

    async def handle(job):
        in_thread = trio.to_thread.run_sync if trio.lowlevel.in_trio_task() else asyncio.to_thread
        await in_thread(meet, job)

    queue, all_running = client.queue("q"), threading.Barrier(3)
    for number in range(5):
        await done(queue.put(str(number)))
    for _ in range(2):  # the second call returns at once
        await done(queue.work(meet if isinstance(client, sync.Client) else handle, concurrency=3))
    assert summary(cluster) == [(b"3", "ready", 0, ""), (b"4", "ready", 0, "")]


@each_client
async def test_an_idle_worker_is_stopped_from_elsewhere(client, cluster):
    async def work():
        await done(queue.work(handler_for(client, lambda job: threading.Thread(target=queue.stop).start())))

    async def put():
        await done(queue.put("job"))

    queue = client.queue("q")
    await together(client, work, put)
    assert summary(cluster) == []


@each_client
async def test_a_job_that_takes_too_long_fails_and_writes_nothing(client, cluster):
    def hang(job):
        job.on_success(put_request("result"))
        jobs.append(job)
        if len(jobs) == 2:
            queue.stop()

    def blocking(job):
        hang(job)
        may_return.wait(BOUND_S)

    async def waiting(job):
        hang(job)
        await forever()

    queue, jobs, may_return = client.queue("q", retry_delay=0), [], threading.Event()
    await done(queue.put("job"))
    handler = blocking if isinstance(client, sync.Client) else waiting
    try:
        await done(queue.work(handler, max_attempts=2, job_timeout=timedelta(seconds=0.5)))
    finally:
        may_return.set()
    assert [job.lost for job in jobs] == [True, True]
    assert summary(cluster) == [(b"job", "failed", 2, "timed out after 0.5 s")]
    assert not cluster.other.get("result")


@each_async_client
async def test_the_handler_of_a_removed_job_is_cancelled(client, cluster):
    async def handle(job):
        job.on_success(put_request("result"))
        queue.stop()
        assert await queue.remove(job.id)
        await forever()

    queue = client.queue("q", ttl=2)
    await queue.put("job", id="name", unique_for=600)
    await queue.work(handle)
    assert cluster.other.get_dict("") == {}


async def test_a_refusal_ends_only_a_worker_that_has_never_had_a_job(on_trio, monkeypatch):
    async def refuse_twice(request, **options):
        if len(refused) < 2:
            refused.append(request)
            raise InvalidRequest(*errors.PERMISSION_DENIED_ERROR)
        return await execute(request, **options)

    async def handle(job):
        if job.value == b"last":
            queue.stop()
        else:
            refused.clear()

    queue, execute, refused = on_trio.queue("q", retry_delay=0), on_trio.execute_txn, [None]
    for value in ("first", "last"):
        await queue.put(value)
    monkeypatch.setattr(worker, "TAKE_AGAIN_S", 0.001)
    monkeypatch.setitem(vars(on_trio), "execute_txn", refuse_twice)
    with pytest.raises(NotDone, match="permission denied"):
        await queue.work(handle)
    await queue.work(handle)
    assert b"last" not in [job.value for job in await queue.jobs()]


@pytest.mark.parametrize(
    "options",
    [{"concurrency": 0}, {"concurrency": 1.5}, {"max_attempts": 0}, {"job_timeout": 0}, {"job_timeout": "1"}],
    ids=str,
)
def test_a_bad_option_is_named(cluster, options):
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        cluster.other.queue("q").work(print, **options)


def test_the_blocking_client_refuses_a_handler_that_it_would_not_run(cluster):
    async def coroutine(job):
        pass

    def generator(job):
        yield

    cluster.other.queue("q").put("job")
    for handler in (coroutine, generator):
        with pytest.raises(TypeError):
            cluster.other.queue("q").work(handler)
    assert summary(cluster) == [(b"job", "ready", 0, "")]
