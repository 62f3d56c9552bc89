"""All recipes treat an outage, a lack of space and a timeout as the table in docs/guides/python.md says."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest
import trio

from clientctl import aio, sync
from clientctl.config import LeaseLimits
from clientctl.errors import InvalidRequest, NoSpace, NotDone, OutcomeUnknown, WaitTimeout
from raftd.services.auth.service import Auth
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import NOSPACE, AlarmRequest
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S, block_until
from tests.unit.clientctl.three_clients import block, done, each_async_client, each_client, following

SHORT_S = 0.2


def enter(manager):
    with manager:
        return True


def acquire(lock):
    is_acquired = lock.acquire()
    lock.release()
    return is_acquired


WAITS = {
    "lock": lambda client: enter(client.lock("lock")),
    "acquire": lambda client: acquire(client.lock("acquired")),
    "semaphore": lambda client: enter(client.semaphore("semaphore", 2)),
    "campaign": lambda client: enter(client.election("election").campaign()),
    "take": lambda client: enter(client.queue("queue").take()),
    "cache": lambda client: enter(client.cache("cache")),
    "schedule": lambda client: next(client.every("schedule", seconds=0.01)),
    "watch": lambda client: enter(client.watch("watch")),
}


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


@contextmanager
def without_quorum(cluster):
    for member in cluster.members[1:]:
        member.kill()
    block_until(lambda: not cluster.members[0].leads)
    yield
    for member in cluster.members[1:]:
        member.begin()


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3], ids=["the survivor", "all nodes"])
def test_a_wait_that_begins_without_a_quorum_keeps_waiting(count, caplog):
    with ThreadPoolExecutor(len(WAITS)) as threads, Cluster(3) as cluster:
        other = cluster.client(timeout=BOUND_S)
        other.queue("queue").put("job")
        with type(other)(cluster.endpoints[:count], timeout=1) as client:
            with without_quorum(cluster):
                waits = {name: threads.submit(wait, client) for name, wait in WAITS.items()}
                # The warning comes only after every wait has outlasted several timeouts.
                block_until(
                    lambda: (
                        "waiting for the cluster" in caplog.text or any(it.done() for it in waits.values())
                    )
                )
                assert [name for name, wait in waits.items() if wait.done()] == []
            assert all(wait.result(BOUND_S) for wait in waits.values())


@contextmanager
def stopped(cluster):
    cluster.members[0].kill()
    yield
    cluster.members[0].begin()


@contextmanager
def without_space(cluster):
    client = cluster.client(timeout=BOUND_S)
    # No member has this id, so none clears the alarm by itself.
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=99, alarm=NOSPACE)
    client.thread.wait(partial(client.on_trio._alarm, alarm, None))
    yield
    client.alarm_disarm()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "of_a_wait", "of_a_write"),
    [(stopped, WaitTimeout, NotDone), (without_space, NoSpace, NoSpace)],
)
def test_all_recipes_treat_a_fault_alike(fault, of_a_wait, of_a_write):
    waits = WAITS | {"lead": lambda client: client.lead("lead", lambda _: True)}
    with ThreadPoolExecutor(2 * len(waits)) as threads, Cluster() as cluster:
        # A refusal must arrive in time, and an outage ends a call only by its timeout.
        client, limit = cluster.client(timeout=1 if fault is stopped else BOUND_S), {"timeout": SHORT_S}
        for name in ("queue", "timed queue"):
            client.queue(name).put("job", timeout=BOUND_S)
        with fault(cluster):
            endless = {name: threads.submit(wait, client) for name, wait in waits.items()}
            timed = [
                threads.submit(enter, client.lock("timed lock", **limit)),
                threads.submit(enter, client.semaphore("timed semaphore", 2, **limit)),
                threads.submit(enter, client.election("timed election").campaign(**limit)),
                threads.submit(enter, client.queue("timed queue").take(**limit)),
            ]
            writes = [
                threads.submit(client.update, "key", lambda _: "value"),
                threads.submit(client.queue("queue").put, "another"),
            ]
            errors_raised = [type(call.exception(BOUND_S)) for call in timed + writes]
            assert errors_raised == [of_a_wait] * len(timed) + [of_a_write] * len(writes)
            need_no_space = {"cache", "watch"} if fault is without_space else set()
            assert {name for name, wait in endless.items() if wait.done()} <= need_no_space
        assert all(wait.result(BOUND_S) for wait in endless.values())


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("name", WAITS)
def test_an_endpoint_that_was_never_reached_is_noticed(cluster, name):
    cluster.members[0].kill()
    with pytest.raises(NotDone, match=r"failed to connect|no connection|no answer"):
        WAITS[name](cluster.client(timeout=0.05))


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("name", ["lock", "semaphore", "campaign"])
def test_a_waiter_whose_lease_ends_joins_again(name):
    with ThreadPoolExecutor() as threads, Cluster() as cluster:
        other, prefix = cluster.client(), name.replace("campaign", "election") + "/"
        holders = other.lease_grant(600)
        for number in range(2):
            other.put(f"{prefix}{number}", lease=holders)
        with other.watch(prefix, prefix=True) as arrivals:
            waiting = threads.submit(WAITS[name], cluster.client())
            other.lease_revoke(next(arrivals).kv.lease)
        other.lease_revoke(holders)
        assert waiting.result(BOUND_S)


@pytest.mark.slow
def test_a_key_released_during_an_outage_is_deleted_afterwards(monkeypatch):
    """The TTL is beyond the test's timeout."""
    monkeypatch.setattr("clientctl.client.LeaseLimits", partial(LeaseLimits, release_timeout_s=0))
    with Cluster(3) as cluster:
        client, ttl = cluster.client(timeout=BOUND_S), 10 * BOUND_S
        client.queue("queue").put("job")
        outage = without_quorum(cluster)

        def fail_in_all_blocks():
            with (
                client.lease(ttl) as lease,
                client.lock("lock", ttl=ttl),
                client.semaphore("semaphore", 2, ttl=ttl),
                client.election("election", ttl=ttl).campaign(),
                client.queue("queue", ttl=ttl).take(),
            ):
                client.put("registration", "", lease=lease)
                outage.__enter__()
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            fail_in_all_blocks()
        outage.__exit__(None, None, None)
        left = [b"queue/atte", b"queue/jobs", b"queue/name", b"queue/outc"]
        block_until(lambda: [key[:10] for key in client.get_dict("")] == left)


@pytest.mark.slow
@each_client
async def test_lead_campaigns_again_after_a_loss_or_an_outage(client, cluster):
    other, revisions = cluster.client(), []
    faults = [
        lambda leadership: other.lease_revoke(leadership.lease.id),
        lambda _: OutcomeUnknown(14, "connection lost"),
        lambda _: ExceptionGroup("", [NotDone(14, "no leader")]),
    ]

    def work(leadership):
        assert other.election("e").leader().value == b"me"
        revisions.append(leadership.revision)
        if faults and isinstance(fault := faults.pop()(leadership), Exception):
            raise fault
        return len(revisions)

    assert await done(client.lead("e", for_client(client, work), value="me")) == 4
    assert revisions == sorted(set(revisions))
    assert other.election("e").leader() is None


def for_client(client, function):
    async def on_a_loop(leadership):
        return function(leadership)

    return on_a_loop if hasattr(client, "__aenter__") else function


@pytest.mark.parametrize("error", [ZeroDivisionError(), InvalidRequest(7, "permission denied")], ids=repr)
@each_client
async def test_lead_resigns_and_passes_on_any_other_error(client, cluster, error):
    def work(leadership):
        assert leadership.lease.ttl < 10
        raise error

    with pytest.raises(type(error)):
        await done(client.lead("e", for_client(client, work)))
    assert cluster.client().election("e").leader() is None


@pytest.mark.slow
@each_async_client
async def test_lead_cancels_its_function_when_the_leadership_is_lost(client, cluster):
    terms = []

    async def work(leadership):
        terms.append(leadership)
        if len(terms) == 1:
            async with block(client.watch("never")) as events:
                cluster.advance_clock(60, expire_held=True)
                await following(events)

    await client.lead("e", work, ttl=2)
    assert len(terms) == 2


def test_closing_the_client_ends_lead(cluster):
    client, leads = cluster.client(), threading.Event()

    def work(leadership):
        leads.set()
        block_until(lambda: leadership.lost)

    with ThreadPoolExecutor() as threads:
        leading = threads.submit(client.lead, "e", work)
        leads.wait(BOUND_S)
        client.close()
        assert "closed" in str(leading.exception(BOUND_S))


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SystemExit])
def test_a_failing_cleanup_hides_no_interrupt_from_lead(cluster, interrupt):
    terms = []

    def work(leadership):
        assert not terms
        terms.append(leadership)
        try:
            raise interrupt
        finally:
            raise NotDone(*errors.NO_LEADER)

    with pytest.raises(interrupt):
        cluster.client().lead("election", work)


def test_a_failing_cleanup_hides_no_cancellation_from_lead(cluster):
    async def work(leadership):
        assert not asyncio.current_task().cancelling()
        asyncio.current_task().cancel()
        try:
            await asyncio.Event().wait()
        finally:
            raise NotDone(*errors.NO_LEADER)

    async def main():
        async with aio.Client(cluster.endpoints, timeout=BOUND_S) as client:
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(client.lead("election", work))

    asyncio.run(main())


@pytest.mark.slow
def test_a_wait_continues_while_the_login_waits_for_a_quorum(caplog, monkeypatch):
    async def hang(*_):
        await trio.sleep_forever()

    monkeypatch.setattr(Auth, "authenticate", hang)
    with ThreadPoolExecutor() as threads, Cluster() as cluster:
        with sync.Client(cluster.endpoints, timeout=1, user="ann", password="secret") as client:
            acquired = threads.submit(acquire, client.lock("lock"))
            block_until(lambda: "waiting for the cluster" in caplog.text or acquired.done())
            assert not acquired.done()
