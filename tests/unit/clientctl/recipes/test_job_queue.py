"""A queue loses no job, finishes each once, and does a bounded amount of work for each."""

import asyncio
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from functools import partial

import pytest
import trio

from clientctl import Client, aio, config
from clientctl.errors import InvalidRequest, LeaseLost, OutcomeUnknown, WaitTimeout
from clientctl.recipes.queue import dispatcher as job_dispatcher
from clientctl.recipes.queue import index as job_index
from clientctl.requests import is_read_only, put_request
from tests.support.waiting import BOUND_S, until
from tests.unit.clientctl.recipes.workers import drain, fail
from tests.unit.clientctl.three_clients import block, done, each_client, together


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
async def test_a_job_whose_block_raises_is_requeued_without_its_writes(client, cluster):
    queue = client.queue("q", retry_delay=0)

    async def attempt(number, is_good):
        async with block(queue.take()) as job:
            assert (job.value, job.attempts) == (b"poison", number)
            job.on_success(put_request(f"result {number}", job.value))
            if not is_good:
                raise ZeroDivisionError

    await done(queue.put("poison"))
    for number in (1, 2):
        with pytest.raises(ZeroDivisionError):
            await attempt(number, is_good=False)
    await attempt(3, is_good=True)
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
async def test_a_refused_write_requeues_the_job(client, cluster):
    queue = client.queue("q", retry_delay=0)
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


async def test_a_waiting_worker_gets_the_job_of_a_dead_one(on_trio):
    queue, lease = on_trio.queue("q"), await on_trio.lease_grant(600)
    await on_trio.put(f"q/claims/{await queue.put('job')}", lease=lease)

    async def expire():
        await until(lambda: on_trio._watches._live_by_id)
        await on_trio.lease_revoke(lease)

    async with trio.open_nursery() as tasks:
        tasks.start_soon(expire)
        async with queue.take() as job:
            assert job.value == b"job"


async def test_a_lease_that_has_ended_is_replaced(on_trio):
    queue = on_trio.queue("q", ttl=600)
    for value in "ab":
        await queue.put(value)
    async with queue.take() as job:
        pass
    await on_trio.lease_revoke(job.lease.id)
    assert await drain(queue) == [(b"b", 1)]


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize("step", [1, 2], ids=["claim", "finish"])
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
    """It is cancelled after 1, 2, … steps of all tasks."""

    class Cancel(trio.abc.Instrument):
        def after_task_step(self, task):
            self.steps -= 1
            if not self.steps:
                scope.cancel()

    queue, instrument = on_trio.queue("q", ttl=600, retry_delay=0), Cancel()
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
        async with queue.take() as job:
            assert (job.value, job.attempts) == (b"%d" % steps, 1)
    assert steps > 3


@pytest.mark.parametrize(
    ("key", "has_lease"),
    [("claims/{}", False), ("workers/a", False), ("workers/a", True), ("attempts/{}", False)],
)
async def test_no_leftover_key_hides_a_job(on_trio, key, has_lease):
    """A mirror copies keys without their leases. The one with a lease is a stopped worker's place in line."""
    queue, lease = on_trio.queue("q"), await on_trio.lease_grant(600) if has_lease else 0
    await on_trio.put("q/" + key.format(await queue.put("job")), lease=lease)
    assert await drain(queue) == [(b"job", 1)]


async def test_a_failed_job_waits_longer_each_time_while_the_others_go_on(on_trio, clock):
    queue = on_trio.queue("q", retry_delay=10, max_retry_delay=timedelta(seconds=30))
    await queue.put("bad")
    for delay_s in (10, 20, 30, 30):
        await fail(queue)
        await queue.put("good")
        clock.now += timedelta(seconds=delay_s - 1)
        assert await drain(queue) == [(b"good", 1)]
        clock.now += timedelta(seconds=1)
    assert await drain(queue) == [(b"bad", 5)]


@each_client
async def test_delays_of_a_put_and_of_a_retry(client, cluster, clock):
    queue = client.queue("q")
    await done(queue.put("job", delay=timedelta(hours=1)))
    for attempt in (1, 2):
        clock.now += timedelta(minutes=59)
        assert (await drain(queue), await done(queue.length())) == ([], 1)
        clock.now += timedelta(minutes=1)
        async with block(queue.take(timeout=0)) as job:
            job.on_success(put_request(f"result {job.attempts}"))
            if attempt == 1:
                job.retry_after(3600)
    assert (cluster.other.get_dict(""), await done(queue.length())) == ({b"result 2": b""}, 0)


async def test_a_waiting_worker_gets_a_job_when_it_is_due(on_trio):
    queue = on_trio.queue("q")
    await queue.put("job", delay=0.05)
    async with queue.take() as job:
        assert job.value == b"job"


@each_client
async def test_a_repeated_put_with_an_id_adds_nothing(client, cluster):
    queue, ids = client.queue("q"), []

    async def put():
        ids.append(await done(queue.put("first", id="order 1/ü")))

    await together(client, *[put] * 4)
    async with block(queue.take()) as job:
        await put()
        assert (job.id, set(ids), await done(queue.length())) == ("order 1/ü", {"order 1/ü"}, 1)
    assert cluster.other.get_dict("") == {}
    await put()
    cluster.other.delete("q/jobs/", prefix=True)
    await put()
    assert await drain(queue) == [(b"first", 1)]


@each_client
async def test_a_unique_job_is_added_once_even_if_it_is_finished(client, cluster):
    queue = client.queue("q")

    async def put_and_drain():
        for job_id in "ab":
            assert await done(queue.put(job_id, id=job_id, unique_for=timedelta(hours=1))) == job_id
        return await drain(queue)

    assert [await put_and_drain(), await put_and_drain()] == [[(b"a", 1), (b"b", 1)], []]
    (lease,) = {marker.lease for marker in cluster.other.get("q/", prefix=True).kvs}
    assert cluster.other.lease_time_to_live(lease).grantedTTL >= 3600
    cluster.other.lease_revoke(lease)
    cluster.other.put("q/added/a")  # as a mirror copies it
    assert await put_and_drain() == [(b"a", 1), (b"b", 1)]


async def test_concurrent_unique_puts_share_their_lease(on_trio, cluster):
    queue, before = on_trio.queue("q"), len(cluster.other.leases().leases)
    async with trio.open_nursery() as tasks:
        for number in range(100):
            tasks.start_soon(partial(queue.put, "job", id=str(number), unique_for=6000))
    assert await queue.length() == 100
    assert len(cluster.other.leases().leases) <= before + 1


@pytest.mark.parametrize(
    "options", [{"id": ""}, {"id": 1}, {"delay": -1}, {"delay": float("inf")}, {"unique_for": 1}], ids=str
)
async def test_a_bad_option_of_put_is_named(on_trio, options):
    with pytest.raises((TypeError, ValueError), match=f"^{next(iter(options))} must"):
        await on_trio.queue("q").put("job", **options)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "backlog"), [(1, 0), (40, 0), (1, 600)])
async def test_the_cost_of_a_job_is_constant(on_trio, monkeypatch, workers, backlog):
    queue, execute, requests, jobs = on_trio.queue("q", ttl=600), on_trio.execute_txn, [], 40
    execute_range, keys_read = on_trio.execute_range, []

    async def counted(request):
        requests.append(request)
        return await execute(request)

    async def measured(request, **options):
        reply = await execute_range(request, **options)
        keys_read.append(reply.count)  # etcd visits all of them
        return reply

    async def work():
        for _ in range(jobs // workers):
            async with queue.take():
                pass

    monkeypatch.setattr(config, "JOBS_PER_PAGE", 8)
    monkeypatch.setattr("clientctl.recipes.queue.dispatcher.JOBS_WATCH_LAG_S", BOUND_S)
    for number in range(1 + jobs + backlog):
        await queue.put(str(number))
    async with queue.take():
        monkeypatch.setattr(on_trio, "execute_txn", counted)
        monkeypatch.setattr(on_trio, "execute_range", measured)
        await together(on_trio, *[work] * workers)
    assert len(requests) == 2 * jobs + 1  # a claim and a removal each, and the removal of the first
    assert sum(keys_read) < 5 * jobs


@pytest.mark.parametrize("is_followed", [False, True])
async def test_the_size_of_a_read_hides_no_job(on_trio, monkeypatch, is_followed):
    monkeypatch.setattr(config, "JOBS_PER_PAGE", 1)
    monkeypatch.setattr(job_index, "JOBS_KNOWN_MAX", 1)
    queue = on_trio.queue("q")
    if is_followed:
        await drain(queue)
    for number in range(8):
        await queue.put(str(number))
    async with queue.take(), queue.take(), on_trio.queue("q").take() as third:
        assert third.value == b"2"
        assert [int(value) for value, _ in await drain(queue)] == [3, 4, 5, 6, 7]


@pytest.mark.slow
async def test_several_clients_take_each_job_once(cluster):
    taken = []

    async def work(queue):
        while True:
            async with queue.take() as job:
                taken.append((int(job.value), job.attempts))

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(cluster.endpoints, timeout=BOUND_S)) for _ in "abc"]
        async with trio.open_nursery() as tasks:
            for client in clients * 5:
                tasks.start_soon(work, client.queue("q", ttl=600))
            for number in range(60):
                await clients[0].queue("q").put(str(number))
            await until(lambda: len(taken) >= 60)
            tasks.cancel_scope.cancel()
    assert sorted(taken) == [(number, 1) for number in range(60)]


@pytest.mark.parametrize("key", ["q/jobs/42", "q/jobs/jobs/" + "0" * 20 + "-" + "a" * 16])
async def test_other_keys_below_the_name_are_never_taken(on_trio, key):
    await on_trio.put(key, "record")
    with pytest.raises(InvalidRequest, match=key):
        await drain(on_trio.queue("q"))
    assert await on_trio.get_dict("") == {key.encode(): b"record"}


async def test_an_oversized_write_is_no_outage(on_trio):
    queue = on_trio.queue("q", retry_delay=0)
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


async def test_a_compaction_while_the_queue_is_loaded_fails_no_worker(on_trio, monkeypatch):
    queue, execute, compacted = on_trio.queue("q"), on_trio.execute_range, []

    async def compact_once(request, **options):
        if request.revision and not compacted:
            compacted.append(await on_trio.compact((await on_trio.put("other")).header.revision))
        return await execute(request, **options)

    await queue.put("job")
    monkeypatch.setattr(on_trio, "execute_range", compact_once)
    assert await drain(queue) == [(b"job", 1)]
    assert compacted


@pytest.mark.parametrize("timer", ["pause", "timeout"])
async def test_a_timer_that_expires_just_before_the_dispatcher_sleeps_wakes_it(on_trio, monkeypatch, timer):
    queue, end_futile_waits = on_trio.queue("q", ttl=600), job_dispatcher.JobDispatcher._end_futile_waits
    dispatcher = on_trio.job_dispatchers.of(queue._keys, queue.ttl, queue._limits)

    def then_let_time_pass(self):
        is_current = end_futile_waits(self)
        for waiter in self._waiters:
            if timer == "pause" and self._next_claim_at:
                self._next_claim_at = trio.current_time()
            elif timer == "timeout":
                waiter.timeout_s = min(waiter.timeout_s, trio.current_time() - waiter.arrived_at)
        return is_current

    monkeypatch.setattr(job_dispatcher.JobDispatcher, "_end_futile_waits", then_let_time_pass)
    monkeypatch.setattr("clientctl.recipes.queue.dispatcher.JOBS_LINGER_S", 1000 * BOUND_S)
    monkeypatch.setattr("clientctl.recipes.queue.dispatcher.JOBS_PAUSE_MAX_S", 1000 * BOUND_S)
    monkeypatch.setattr("clientctl.config.TIMEOUT_S", 1000 * BOUND_S)
    if timer == "pause":
        await queue.put("job")
        dispatcher._spread = config.JOBS_SPREAD_MAX
    with trio.fail_after(BOUND_S), suppress(WaitTimeout):
        async with queue.take():
            pass
    assert await queue.length() == 0


async def test_the_calls_of_a_put_share_its_timeout(on_trio, monkeypatch):
    timeouts = []

    def noting(execute):
        def call(request, *, timeout):
            timeouts.append(timeout)
            return execute(request, timeout=timeout)

        return call

    for name in ("execute_range", "execute_txn"):
        monkeypatch.setattr(on_trio, name, noting(getattr(on_trio, name)))
    await on_trio.queue("q").put("job", timeout=BOUND_S)
    assert BOUND_S >= timeouts[0] > timeouts[1]
