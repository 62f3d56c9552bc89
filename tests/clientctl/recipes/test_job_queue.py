"""A queue loses no job, finishes each once, and does a bounded amount of work for each."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest
import trio

from clientctl import aio
from clientctl.config import JOBS_WINDOW_REVISIONS
from clientctl.errors import InvalidRequest, LeaseLost, OutcomeUnknown, WaitTimeout
from clientctl.recipes import job_line
from clientctl.requests import is_read_only, put_request
from tests.clientctl.three_clients import block, done, each_client, together
from tests.support.waiting import BOUND_S, until


async def drain(queue):
    """Finish all free jobs, and return the value and the attempts of each."""
    taken = []
    with suppress(WaitTimeout):
        while True:
            async with block(queue.take(timeout=0)) as job:
                taken.append((job.value, job.attempts))
    return taken


@each_client
async def test_first_in_first_out(client, cluster):
    queues = client.queue("q"), cluster.other.queue("q")
    ids = [await done(queues[number % 2].put(str(number))) for number in range(4)]
    async with block(queues[0].take()) as job:
        assert (job.id, job.value, job.attempts, job.lost) == (ids[0], b"0", 1, False)
        assert await drain(queues[0]) == [(b"1", 1), (b"2", 1), (b"3", 1)]
    assert job.lost
    assert cluster.other.get_dict("") == {}


@each_client
async def test_a_job_that_raises_returns_without_its_writes(client, cluster):
    queue = client.queue("q")

    async def attempt(number, is_good):
        async with block(queue.take()) as job:
            assert (job.value, job.attempts) == (b"poison", number)
            job.on_success(put_request(f"result {number}", job.value))
            if not is_good:
                raise ZeroDivisionError

    for value in ("poison", "next"):
        await done(queue.put(value))
    for number in (1, 2):
        with pytest.raises(ZeroDivisionError):
            await attempt(number, is_good=False)
    await attempt(3, is_good=True)
    assert await drain(queue) == [(b"next", 1)]
    assert cluster.other.get_dict("") == {b"result 3": b"poison"}


@each_client
async def test_a_worker_that_has_lost_its_job_writes_nothing(client, cluster):
    async def work():
        async with block(client.queue("q", ttl=600).take()) as job:
            job.on_success(put_request("result"))
            cluster.other.lease_revoke(job.lease.id)
            assert not cluster.other.txn([job.held]).succeeded
            assert await drain(cluster.other.queue("q")) == [(b"job", 2)]

    cluster.other.queue("q").put("job")
    with pytest.raises(LeaseLost):
        await work()
    assert cluster.other.get_dict("") == {}


@each_client
async def test_a_refused_write_returns_the_job(client, cluster):
    queue = client.queue("q")
    await done(queue.put("job"))
    with pytest.raises(InvalidRequest, match="lease not found"):
        async with block(queue.take()) as job:
            job.on_success(put_request("result", lease=1))
    with pytest.raises(LeaseLost):
        job.on_success(put_request("too late"))
    assert await drain(queue) == [(b"job", 2)]


@pytest.mark.slow
@each_client
async def test_workers_share_the_jobs(client, cluster):
    queue, finished = client.queue("q", ttl=600), []

    async def produce():
        for number in range(40):
            await done(queue.put(str(number)))

    async def work():
        for _ in range(5):
            async with block(queue.take()) as job:
                finished.append((int(job.value), job.attempts))

    await together(client, produce, *[work] * 8)
    assert sorted(finished) == [(number, 1) for number in range(40)]


@pytest.mark.parametrize("dead", ["claims", "workers"])
async def test_a_waiting_worker_gets_the_job_of_a_dead_one(on_trio, dead):
    queue, lease = on_trio.queue("q"), await on_trio.lease_grant(600)
    await on_trio.put(f"q/{dead}/{await queue.put('job')}", lease=lease)

    async def expire():
        await until(lambda: on_trio._watches._live)
        await on_trio.lease_revoke(lease)

    async with trio.open_nursery() as tasks:
        tasks.start_soon(expire)
        async with queue.take() as job:
            assert job.value == b"job"


async def test_a_spare_lease_that_has_ended_is_replaced(on_trio):
    queue = on_trio.queue("q", ttl=600)
    for value in "ab":
        await queue.put(value)
    async with queue.take() as job:
        pass
    await on_trio.lease_revoke(job.lease.id)
    assert await drain(queue) == [(b"b", 1)]


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize("step", [1, 2, 3], ids=["join", "claim", "finish"])
async def test_a_lost_reply_changes_nothing(on_trio, monkeypatch, step, is_applied):
    execute, writes = on_trio.execute_txn, []

    async def lose_one_reply(request):
        writes.extend(() if is_read_only(request) else [request])
        if len(writes) != step or is_read_only(request):
            return await execute(request)
        if is_applied:
            await execute(request)
        raise OutcomeUnknown(14, "connection lost")

    queue = on_trio.queue("q", ttl=600)
    for value in "ab":
        await queue.put(value)
    monkeypatch.setattr(on_trio, "execute_txn", lose_one_reply)
    async with queue.take() as job:
        job.on_success(put_request("result", job.value))
    assert (job.attempts, (await on_trio.get("result")).kvs[0].version) == (1, 1)
    assert await drain(queue) == [(b"b", 1)]


@pytest.mark.parametrize(("is_finished_by_another", "error"), [(False, LeaseLost), (True, OutcomeUnknown)])
async def test_a_lost_removal_is_not_mistaken_for_success(
    on_trio, cluster, monkeypatch, is_finished_by_another, error
):
    async def work():
        async def lose_it(_):
            monkeypatch.delitem(vars(on_trio), "execute_txn")
            await on_trio.lease_revoke(job.lease.id)
            if is_finished_by_another:
                await drain(cluster.other.queue("q"))
            raise OutcomeUnknown(14, "connection lost")

        async with on_trio.queue("q", ttl=600).take() as job:
            monkeypatch.setitem(vars(on_trio), "execute_txn", lose_it)

    await on_trio.queue("q").put("job")
    with pytest.raises(error):
        await work()


async def test_a_cancelled_take_loses_no_job(on_trio):
    """It is cancelled after 1, 2, … steps of its task."""

    class Cancel(trio.abc.Instrument):
        def after_task_step(self, task):
            self.steps -= task is taker
            if not self.steps:
                scope.cancel()

    queue, instrument, taker = on_trio.queue("q", ttl=600), Cancel(), trio.lowlevel.current_task()
    for steps in range(1, 1000):
        await queue.put(str(steps))
        instrument.steps, job = steps, None
        trio.lowlevel.add_instrument(instrument)
        with trio.CancelScope() as scope:
            async with queue.take() as job:
                pass
        trio.lowlevel.remove_instrument(instrument)
        if job is not None:
            break
        assert [value for value, _ in await drain(queue)] == [b"%d" % steps]
    assert steps > 3


@pytest.mark.slow
async def test_a_put_does_not_wake_the_whole_line(on_trio, monkeypatch):
    queue, execute, calls, taken = on_trio.queue("q", ttl=600), on_trio.execute_txn, Counter(), trio.Event()

    async def counted(request):
        calls[trio.lowlevel.current_task()] += 1
        return await execute(request)

    async def work():
        async with queue.take():
            taken.set()
            await trio.sleep_forever()

    async with trio.open_nursery() as tasks:
        for _ in range(20):
            tasks.start_soon(work)
        await until(lambda: len(on_trio._watches._live) == 20)
        monkeypatch.setattr(on_trio, "execute_txn", counted)
        await queue.put("job")
        await taken.wait()
        await until(lambda: len(calls) > 1 and len(on_trio._watches._live) == 19)
        # One reads the queue and claims the job. The next reads it, and finds that it is first now.
        assert sorted(calls.values()) == [1, 2]
        tasks.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_take_reads_only_the_front_of_a_long_queue(on_trio, monkeypatch):
    queue, execute, ranges = on_trio.queue("q"), on_trio.execute_txn, []

    async def measured(request):
        reply = await execute(request)
        ranges.extend([reply.responses[-1].response_range] if is_read_only(request) else ())
        return reply

    for number in range(3 * JOBS_WINDOW_REVISIONS):
        await queue.put(str(number))
    monkeypatch.setattr(on_trio, "execute_txn", measured)
    for _ in range(20):
        async with queue.take():
            pass
    assert max(len(found.kvs) for found in ranges) < 20
    assert max(found.count for found in ranges[1:]) < JOBS_WINDOW_REVISIONS + 20


async def test_the_size_of_a_read_hides_no_job(on_trio, monkeypatch):
    monkeypatch.setattr(job_line, "JOBS_READ_AHEAD", 0)
    monkeypatch.setattr(job_line, "JOBS_WINDOW_REVISIONS", 0)
    queue = on_trio.queue("q")
    for number in range(8):
        await queue.put(str(number))
    async with queue.take(), queue.take(), on_trio.queue("q").take() as third:
        assert third.value == b"2"
        assert [int(value) for value, _ in await drain(queue)] == [3, 4, 5, 6, 7]


@pytest.mark.parametrize("key", ["q/jobs/42", "q/jobs/jobs/" + "0" * 20 + "-" + "a" * 16])
async def test_other_keys_below_the_name_are_never_taken(on_trio, key):
    await on_trio.put(key, "record")
    with pytest.raises(InvalidRequest, match=key):
        await drain(on_trio.queue("q"))
    assert await on_trio.get_dict("") == {key.encode(): b"record"}


async def test_an_oversized_write_is_no_outage(on_trio):
    queue = on_trio.queue("q")
    await queue.put("job")
    with pytest.raises(InvalidRequest):
        async with queue.take() as job:
            job.on_success(put_request("result", bytes(12 << 20)))
    assert await drain(queue) == [(b"job", 2)]


def test_a_queue_outlives_the_block_of_its_asyncio_client(cluster):
    async def twice():
        client = aio.Client(cluster.endpoints, timeout=BOUND_S)
        queue = client.queue("q")
        for value in (b"first", b"second"):
            async with client:
                await queue.put(value)
                async with queue.take() as job:
                    assert job.value == value

    asyncio.run(twice())
