"""What locks and elections promise, in all three clients."""

import asyncio
import gc
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from clientctl import Client, aio, etcd3
from clientctl.config import LeaseLimits
from clientctl.errors import InvalidRequest, LeaseLost, NotDone, WaitTimeout
from clientctl.etcd3.exceptions import WatchTimedOut
from clientctl.handles.suspensions import Moment
from clientctl.requests import put_request
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveResponse, TxnResponse
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S, block_until
from tests.unit.clientctl.three_clients import block, done, each_async_client, each_client

takes = pytest.mark.parametrize(
    "take",
    [
        lambda client, name="name", **it: client.lock(name, **it),
        lambda client, name="name", **it: client.election(name).campaign(**it),
    ],
    ids=["lock", "campaign"],
)


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def rival(cluster):
    with cluster.client() as client:
        yield client
        client.delete(all_keys=True)


def is_free(client, name="name"):
    lock = client.lock(name)
    if found := lock.acquire(blocking=False):
        lock.release()
    return found


def on_trio(lease):
    return getattr(lease, "on_trio", lease)


async def forever():
    await (trio.Event() if trio.lowlevel.in_trio_task() else asyncio.Event()).wait()


@pytest.mark.sample(first=1)
@takes
@pytest.mark.parametrize("is_given", [False, True])
@each_client
async def test_lost_is_computed_from_the_clock(client, cluster, take, is_given):
    """No task of the client runs between the pause and the question."""
    seen = []

    async def pause():
        async with (
            block(client.lease(60)) as given,
            block(take(client, lease=given if is_given else None)) as it,
        ):
            seen.append((it.lost, it.lease.lost))
            lease = on_trio(it.lease)
            clock, later = lease._clock, lease._clock.current_time() + lease.ttl
            lease._clock = SimpleNamespace(current_time=lambda: later)
            seen.append((it.lost, it.lease.lost))
            lease._clock = clock
            seen.append((it.lost, it.lease.lost))

    with pytest.raises(LeaseLost):
        await pause()
    assert seen == [(False, False), (True, True), (True, True)]


@takes
@each_async_client
async def test_the_end_of_a_given_lease_cancels_the_block(client, cluster, take):
    """The lease's own block is in another task."""
    keeper = client.lock("other", ttl=600)
    await keeper.acquire()

    async def hold():
        async with take(client, lease=keeper.lease):
            await keeper.release()
            await forever()

    with pytest.raises(LeaseLost):
        await hold()


def test_a_lease_of_another_client_cancels_the_block_too(cluster):
    async def main():
        async with aio.Client(cluster.endpoints) as first, aio.Client(cluster.endpoints) as second:
            keeper = first.lock("other", ttl=600)
            await keeper.acquire()
            async with second.lock("name", lease=keeper.lease):
                await keeper.release()
                await forever()

    with pytest.raises(LeaseLost):
        asyncio.run(asyncio.wait_for(main(), BOUND_S))


def test_a_lost_lock_is_cleaned_up_after_its_block(cluster, rival):
    client = cluster.client()
    lock = client.lock("name", ttl=600)
    lock.acquire()
    client.thread.call_soon(lock.lease.on_trio.refused)
    client.put("after the loss", "")
    assert (lock.lost, lock.locked(), is_free(rival)) == (True, True, False)
    assert not lock.acquire(blocking=False)
    with pytest.raises(LeaseLost):
        lock.release()
    assert is_free(rival)


@each_client
async def test_a_revocation_by_the_same_client_is_known_at_once(client, cluster):
    async with block(client.lease(600)) as lease:
        await done(client.lease_revoke(lease))
        await done(client.put("the block goes on", ""))
    lock = client.lock("name", ttl=600)
    await done(lock.acquire())
    await done(client.lease_revoke(lock.lease))
    assert lock.lost
    with pytest.raises(LeaseLost):
        await done(lock.release())


@pytest.mark.sample(first=1)
@takes
@pytest.mark.parametrize("is_given", [False, True])
@pytest.mark.parametrize("fate", ["revoked", "deleted"])
@each_client
async def test_a_loss_that_no_keepalive_has_noticed_is_raised_at_the_end(
    client, cluster, rival, take, is_given, fate
):
    async def hold():
        async with (
            block(client.lease(600)) as given,
            block(take(client, lease=given if is_given else None)) as held,
        ):
            rival.lease_revoke(held.lease.id) if fate == "revoked" else rival.delete(held.key)

    with pytest.raises(LeaseLost, match="was lost before it was released"):
        await hold()


@each_client
async def test_lost_is_true_after_resigning(client, cluster, rival):
    async with block(client.election("name").campaign()) as leadership:
        await done(leadership.resign())
        assert leadership.lost
        assert is_free(rival)


@takes
@each_client
async def test_a_shared_lock_is_held_until_its_last_user_leaves(client, cluster, rival, take):
    async with block(client.lease(600)) as lease:
        async with block(take(client, lease=lease)) as outer:
            async with block(take(client, lease=lease)):
                pass
            assert (outer.lost, is_free(rival)) == (False, False)
        assert (outer.lost, lease.lost, is_free(rival)) == (True, False, True)


@pytest.mark.slow
async def test_a_client_keeps_as_many_leases_as_a_mirror_may_need(cluster):
    async with Client(cluster.endpoints) as client, AsyncExitStack() as stack:
        kept = [await stack.enter_async_context(client.keep_lease(it, 86_400)) for it in range(1, 100_002)]
        assert not any(lease.lost for lease in kept)


async def test_a_release_outlasts_an_outage_while_its_lease_lives(cluster, rival, monkeypatch):
    async def fail(_):
        raise NotDone(*errors.TIMEOUT)

    limits = LeaseLimits(release_timeout_s=0, renewal_pause_min_s=0.01)
    async with Client(cluster.endpoints, lease_limits=limits) as client, client.lease(600) as lease:
        async with client.lock("name", lease=lease) as first:
            monkeypatch.setattr(client, "execute_txn", fail)
            monkeypatch.setattr(client, "execute_delete", fail)
        await trio.testing.wait_all_tasks_blocked()
        assert not is_free(rival)
        monkeypatch.undo()
        async with client.lock("name", lease=lease) as second:
            assert second.revision > first.revision
            assert (await client.txn([second.held])).succeeded


async def test_a_release_outlasts_an_outage_in_which_its_lease_is_lost(cluster, rival, monkeypatch):
    """The server still has the lease, and nobody revokes it."""

    async def fail_once(_):
        monkeypatch.undo()
        raise NotDone(*errors.TIMEOUT)

    async def hold():
        async with client.keep_lease(granted.ID, 600) as lease, client.lock("name", lease=lease):
            monkeypatch.setattr(client, "execute_txn", fail_once)
            lease.refused()
            await forever()

    granted, limits = rival.lease_grant(600), LeaseLimits(release_timeout_s=BOUND_S, renewal_pause_min_s=0)
    async with Client(cluster.endpoints, lease_limits=limits) as client:
        with pytest.raises(LeaseLost):
            await hold()
    assert is_free(rival)


@takes
@each_client
async def test_a_key_without_a_lease_raises_instead_of_blocking_forever(client, cluster, rival, take):
    rival.put("name/state", "done")
    with pytest.raises(InvalidRequest, match="'name' would wait forever for the key 'name/state'"):
        async with block(take(client)):
            pass
    assert rival.get("name/", prefix=True).count == 1


@pytest.mark.parametrize("is_left_behind", [False, True])
def test_the_holders_data_obstructs_only_if_it_stays(cluster, rival, is_left_behind):
    lock = cluster.client().lock("name")
    with ThreadPoolExecutor() as threads:
        with rival.lock("name"):
            rival.put("name/state", "busy")
            with rival.watch("name/", prefix=True) as queue:
                waiting = threads.submit(lock.acquire)
                next(queue)
            with pytest.raises(WaitTimeout), rival.lock("name", timeout=0):
                pass
            if not is_left_behind:
                rival.delete("name/state")
        assert isinstance(waiting.exception(BOUND_S), InvalidRequest) == is_left_behind
    if lock.locked():
        lock.release()


@each_client
async def test_a_wait_for_a_lock_below_the_name_is_logged(client, cluster, rival, caplog):
    with rival.lock("jobs/1") as below:
        assert not await done(client.lock("jobs").acquire(blocking=False))
        assert not await done(client.lock("jobs/1").acquire(blocking=False))
    (message,) = (it.getMessage() for it in caplog.records if it.name == "clientctl")
    assert message.startswith(f"'jobs' is waiting for the key {below.key.decode()!r}")


@each_client
async def test_acquire_and_release(client, cluster, rival):
    lock, revisions = client.lock("name", ttl=timedelta(minutes=1)), []
    for _ in range(2):
        assert (lock.locked(), lock.lost) == (False, True)
        assert await done(lock.acquire()) is True
        assert (lock.locked(), lock.lost, lock.lease.ttl, is_free(rival)) == (True, False, 60, False)
        assert await done(lock.acquire(timeout=timedelta(milliseconds=1))) is False
        assert rival.txn([lock.held]).succeeded
        revisions.append(lock.revision)
        await done(lock.release())
        async with block(lock) as held:
            revisions.append(held.revision)
        with rival.lock("name"):
            assert await done(lock.acquire(False)) is False
    assert revisions == sorted(set(revisions))
    with pytest.raises(RuntimeError, match="not acquired"):
        await done(lock.release())
    with pytest.raises(ValueError, match="are mutually exclusive"):
        await done(lock.acquire(False, 1))


def test_an_acquired_lock_stays_held_without_a_reference(cluster, rival):
    client = cluster.client()
    with pytest.warns(ResourceWarning, match="is still held"):
        client.lock("name").acquire()
    client.put("later", "")
    assert not is_free(rival)


def test_threads_share_a_lock_as_a_decorator(rival):
    @rival.lock("name")
    def add(_):
        rival.put("count", str(int(rival.get("count").kvs[0].value) + 1))

    rival.put("count", "0")
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add, range(12)))
    assert rival.get("count").kvs[0].value == b"12"


async def test_a_cancelled_acquire_takes_nothing(cluster, rival):
    """It is cancelled after 1, 2, … steps of the scheduler."""

    class Cancel(trio.abc.Instrument):
        def after_task_step(self, task):
            self.steps -= 1
            if not self.steps:
                scope.cancel()

    async with Client(cluster.endpoints) as client:
        lock, instrument = client.lock("name", ttl=600), Cancel()
        await client.put("the session", "")
        for steps in range(1, 1000):
            instrument.steps = steps
            trio.lowlevel.add_instrument(instrument)
            with trio.CancelScope() as scope:
                await lock.acquire()
            trio.lowlevel.remove_instrument(instrument)
            if lock.locked():
                break
            assert is_free(rival)
        assert steps > 2
        await lock.release()


@pytest.mark.parametrize("way", ["lock", "acquire", "campaign"])
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*is still held", "ignore:.*was never entered")
def test_ctrl_c_at_any_call_of_entering_leaves_the_client_usable(cluster, way):
    """Real signals arrive between calls, also in the standard library, whose locks they can leave locked."""
    client, number, calls = cluster.client(), 0, 1

    def interrupt(frame, event, argument):
        nonlocal calls
        if event in ("call", "c_return") and (calls := calls + 1) == number:
            raise KeyboardInterrupt

    while calls >= number:
        number, calls, name = number + 1, 0, f"name{number}"
        taken = client.election(name).campaign() if way == "campaign" else client.lock(name, ttl=600)
        try:
            sys.setprofile(interrupt)
            taken.acquire() if way == "acquire" else taken.__enter__()
            sys.setprofile(None)
        except KeyboardInterrupt:
            taken = None
        if taken is None:
            second = threading.Thread(target=client.lock(name).acquire, daemon=True)
            second.start()
            second.join(BOUND_S)
            assert not second.is_alive(), number
    assert number > 20
    client.close()
    gc.collect()  # while the warnings are ignored


@pytest.mark.parametrize("told_by", ["renewal", "turn"])
async def test_a_reply_of_another_cluster_loses_the_lock(cluster, rival, monkeypatch, told_by):
    """A restored cluster may have the lease, but not its keys."""

    async def read_elsewhere(request):
        if ahead.locked():
            ahead.release()
        reply = await Client.execute_range(client, request)
        reply.header.cluster_id += 1
        return reply

    async def hold():
        async with client.lease(600) as lease, client.lock("name", lease=lease) as lock:
            assert told_by == "renewal"
            lock.lease.sent.append(Moment.now())
            lock.lease.renewed(LeaseKeepAliveResponse(TTL=600, header={"cluster_id": 1}), 0)
            assert lock.lost
            await forever()

    ahead = rival.lock("name")
    async with Client(cluster.endpoints) as client:
        if told_by == "turn":
            ahead.acquire()
            monkeypatch.setattr(client, "execute_range", read_elsewhere)
        with pytest.raises(LeaseLost):
            await hold()


async def test_closing_a_trio_client_ends_what_acquire_began(cluster, rival):
    async def wait():
        with pytest.raises(trio.ClosedResourceError):
            await client.lock("name", ttl=600).acquire()

    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as tasks, Client(cluster.endpoints) as client:
            lock = client.lock("name", ttl=600)
            await lock.acquire()
            async with client.watch("name/", prefix=True) as queue:
                tasks.start_soon(wait)
                await anext(queue)
            for _ in range(10):  # meanwhile the waiter begins to watch
                await client.get("name")
    assert lock.lost


def test_the_block_of_an_etcd3_lock_never_runs_without_it(cluster, monkeypatch):
    def wait(key, timeout, **_):
        """The holder keeps the lock for longer than any timeout."""
        if timeout is not None:
            raise WatchTimedOut
        holder.release()

    with etcd3.client(cluster.host, cluster.port) as client:
        holder = client.lock("name", ttl=timedelta(minutes=10))
        assert holder.acquire(timeout=timedelta(seconds=1))
        monkeypatch.setattr(client, "watch_once", wait)
        with client.lock("name") as second:
            assert second.is_acquired()


@takes
async def test_a_free_lock_and_its_release_are_two_log_entries(take):
    with Cluster() as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as client:
            await client.put("registers the session")
            before = (await client.status(cluster.endpoint)).raftIndex
            for _ in range(10):
                async with take(client):
                    pass
            assert (await client.status(cluster.endpoint)).raftIndex - before < 25


@takes
async def test_a_request_that_is_cancelled_with_its_grant_in_flight_leaves_nothing(cluster, rival, take):
    async with Client(cluster.endpoints, timeout=BOUND_S) as client:
        leases = {lease.ID for lease in rival.leases().leases}
        await client.delete("registers the session")
        begin = client._session.begin_together
        with trio.CancelScope() as scope:
            client._session.begin_together = lambda commands: (begin(commands), scope.cancel())[0]
            async with take(client):
                pass
        assert scope.cancelled_caught
        assert rival.get_dict("") == {}
        assert {lease.ID for lease in rival.leases().leases} <= leases


@each_client
async def test_a_reply_is_false_if_its_key_or_lease_is_absent(client, cluster):
    async def truths():
        calls = [partial(client.get, "token"), partial(client.get, "tok", prefix=True, count_only=True)]
        calls += [partial(client.lease_keep_alive, lease), partial(client.lease_time_to_live, lease)]
        return {bool(await done(call())) for call in (*calls, partial(client.delete, "token"))}

    lease = (await done(client.lease_grant(600))).ID
    await done(client.put("token", "", lease=lease))
    assert await truths() == {True}
    await done(client.lease_revoke(lease))
    assert await truths() == {False}


def test_an_etcd3_lock_is_renewed_in_its_block_and_only_there(cluster):
    with etcd3.client(cluster.host, cluster.port) as client:
        kept = client._client.on_trio._keeper._leases
        with client.lock("name", ttl=600) as lock:
            assert [*kept] == [lock.lease.id]
        assert lock.acquire()
        block_until(lambda: not kept)
        assert lock.release()


@each_client
async def test_the_reply_of_a_transaction_is_true_only_if_its_conditions_hold(client, cluster):
    async with block(client.lock("name")) as lock:
        replies = [await done(client.txn([lock.held], writes)) for writes in ([], [put_request("k")])]
    replies += [await done(client.txn([lock.held], writes)) for writes in ([], [put_request("k")])]
    assert [bool(reply) for reply in replies] == [True, True, False, False]
    assert {type(reply) for reply in replies} == {TxnResponse}
