"""Work that keeps failing logs one warning and one line of recovery; a failover logs nothing."""

import asyncio
import threading

import pytest
import trio

from clientctl import aio, etcd3, sync
from clientctl.client import Client
from clientctl.config import FAILURE_LOGGED_S
from clientctl.errors import ClientClosed, InvalidRequest, NoSpace, NotDone, WaitTimeout
from clientctl.handles.failures import FAILURE_FORGOTTEN_S, Attempts, cluster_failures
from clientctl.tls import Credentials, Tls
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import RangeResponse
from raftd.shared.transport.client.addresses import resolve
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S, block_until
from tests.unit.clientctl.three_clients import block, done, each_client, with_clients
from tests.unit.clientctl.watch.watch_servers import History, WatchNetwork, WatchServer

WARNING, RECOVERY = "waiting for the cluster", "the cluster is available again"


def logged(caplog):
    return [record.getMessage().partition(": ")[0] for record in caplog.records if record.name == "clientctl"]


def client_of(*servers):
    network = WatchNetwork(*servers)
    return Client(list(network.servers), dial=network.dial)


@pytest.fixture
def server():
    return WatchServer(History())


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


async def outage(server, seconds):
    server.kill()
    await trio.sleep(seconds)
    server.up = True
    await trio.sleep(1)


WORK = {
    "watch": lambda client: client.watch("k"),
    "lease": lambda client: client.keep_lease(7, 90),
}


@pytest.mark.parametrize("names", [["watch"], ["lease"], ["watch", "watch", "lease"]], ids=" ".join)
async def test_each_outage_gets_one_warning_with_its_cause(autojump_clock, server, caplog, names):
    server.renew = lambda lease: 90
    async with client_of(server) as client, trio.open_nursery() as nursery:

        async def work(name, task_status):
            async with WORK[name](client):
                task_status.started()
                await trio.sleep_forever()

        for name in names:
            await nursery.start(work, name)
        for _ in range(2):
            await outage(server, 40)
        nursery.cancel_scope.cancel()
    assert logged(caplog) == [WARNING, RECOVERY] * 2
    assert "refused" in caplog.records[0].getMessage()


@pytest.mark.parametrize("name", WORK)
async def test_failovers_log_nothing_however_many(autojump_clock, server, caplog, name):
    server.renew = lambda lease: 90
    async with client_of(server) as client, WORK[name](client):
        for _ in range(12):
            await outage(server, FAILURE_LOGGED_S - 1)
            await trio.sleep(FAILURE_LOGGED_S)
    assert logged(caplog) == []


async def test_the_failure_of_a_closed_watch_does_not_count_for_the_next(autojump_clock, server, caplog):
    async with client_of(server) as client:
        async with client.watch("k"):
            server.kill()
            await trio.sleep(1)
        await trio.sleep(2 * FAILURE_LOGGED_S)
        watch = client.watch("k")
        await outage(server, 1)
        assert watch.created_revision
    assert logged(caplog) == []


@pytest.mark.parametrize(("pause_s", "warnings"), [(1, 1), (FAILURE_FORGOTTEN_S + 1, 2)])
async def test_work_that_starts_over_is_one_failure(autojump_clock, caplog, pause_s, warnings):
    failures = cluster_failures()
    for _ in range(2):
        attempts = Attempts(failures)
        attempts.failed("no space", is_lasting=True)
        attempts.abandoned()
        await trio.sleep(pause_s)
    assert logged(caplog) == [WARNING] * warnings


async def test_a_refused_cache_is_logged_once(cluster, caplog, monkeypatch):
    async def refuse(*_, **__):
        refusals.append(None)
        raise InvalidRequest(*errors.PERMISSION_DENIED_ERROR)

    refusals = []
    monkeypatch.setattr("clientctl.handles.failures.FAILURE_LOGGED_S", 0)
    async with Client(cluster.endpoints, timeout=BOUND_S) as client:
        cache = client.cache("c/")
        with monkeypatch.context() as patch:
            patch.setattr(cache._follower, "_apply_events_until_fork", refuse)
            await cache.__aenter__()
            await trio.to_thread.run_sync(block_until, lambda: len(refusals) > 2)
        await trio.to_thread.run_sync(block_until, lambda: len(logged(caplog)) > 1)
    assert caplog.messages[-2:] == [
        f"the cache 'c/' is no longer being updated: {errors.PERMISSION_DENIED_ERROR.text}",
        "the cache 'c/' is being updated again",
    ]
    assert len(logged(caplog)) == 2


@each_client
@pytest.mark.slow
async def test_lead_logs_failed_terms_once_and_then_one_that_lasts(client, cluster, caplog):
    failures = [NoSpace(*errors.NO_SPACE) for _ in range(3)]

    def work(leadership):
        if failures:
            raise failures.pop()

    async def work_in_a_task(leadership):
        work(leadership)

    await done(client.lead("e", work if isinstance(client, sync.Client) else work_in_a_task))
    first, second = (it.getMessage() for it in caplog.records if it.name == "clientctl")
    assert first.endswith(f"campaigning again after: {errors.NO_SPACE.text}")
    assert second == "election 'e': leading again"


@each_client
@pytest.mark.slow
async def test_lead_logs_its_recovery_while_the_function_still_runs(client, cluster, caplog, monkeypatch):
    monkeypatch.setattr("clientctl.recipes.leading.FAILURE_LOGGED_S", 0)
    failures = [NoSpace(*errors.NO_SPACE)]

    def work(leadership):
        if failures:
            raise failures.pop()
        block_until(lambda: "leading again" in caplog.text)

    async def work_in_a_thread(leadership):
        await (asyncio.to_thread if isinstance(client, aio.Client) else trio.to_thread.run_sync)(
            work, leadership
        )

    await done(client.lead("e", work if isinstance(client, sync.Client) else work_in_a_thread))
    assert len(logged(caplog)) == 2


async def test_only_a_refused_operation_shows_that_there_is_space_again(autojump_clock, server, caplog):
    async def write():
        if is_full:
            raise NoSpace(*errors.NO_SPACE)

    is_full = True
    async with client_of(server) as client, client.keep_lease(7, 9):
        for _ in range(5):
            with trio.move_on_after(1):
                await client.outages.retry_until_done(write)
            await trio.sleep(5)
        assert logged(caplog) == [WARNING]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.outages.retry_until_done, write)
            await trio.sleep(1)
            is_full = False
    assert logged(caplog) == [WARNING, "the cluster has space again"]


async def test_a_failed_wait_of_a_cache_does_not_hide_later_outages(
    autojump_clock, server, caplog, monkeypatch
):
    async def one_page(*_, **__):
        yield RangeResponse(header=server.header())

    async def time_out(*_, **__):
        raise NotDone(*errors.TIMEOUT)

    async with client_of(server) as client:
        monkeypatch.setattr(client, "get_pages", one_page)
        monkeypatch.setattr(client, "get", time_out)
        async with client.cache("c/", stale_after=3600) as cache:
            with pytest.raises(WaitTimeout):
                await cache.wait(2, timeout=2)
            for _ in range(2):
                await outage(server, 10)
    assert logged(caplog) == [WARNING, RECOVERY] * 2


@pytest.mark.parametrize("refreshes", [False, True])
def test_a_lock_of_etcd3_that_has_expired_in_its_block_is_logged(cluster, caplog, refreshes):
    with etcd3.client(cluster.host, cluster.port) as client, client.lock("name") as lock:
        lock.lease.revoke()
        if refreshes:
            lock.refresh()
    assert "the lock 'name' expired" in caplog.text


def crash(client):
    async def fail():
        raise ValueError("a bug")

    client.thread.call_soon(lambda: client.on_trio._nursery.start_soon(fail))


@with_clients("blocking", "asyncio")
async def test_a_loop_over_a_watch_raises_if_its_client_fails(client, cluster, caplog):
    failing = type(client)(cluster.endpoints, timeout=BOUND_S)
    async with block(failing.watch("k")) as watch:
        events = aiter(watch) if isinstance(watch, aio.Watch) else iter(watch)
        crash(failing)
        with pytest.raises((ClientClosed, trio.ClosedResourceError)):
            await anext(events, None) if isinstance(watch, aio.Watch) else next(events, None)
    with pytest.raises(ExceptionGroup):
        await done(failing.close())
    block_until(lambda: "ValueError: a bug" in caplog.text)


def test_a_callback_gets_the_failure_of_its_client(cluster):
    client, got = etcd3.client(cluster.host, cluster.port), []
    client.add_watch_callback("k", got.append)
    crash(client._client)
    assert isinstance(block_until(lambda: got)[0], ClientClosed | trio.ClosedResourceError)
    with pytest.raises(ExceptionGroup):
        client.close()


@pytest.fixture
def no_new_threads(monkeypatch):
    """It limits only the test's own thread, because the servers are in this process too."""
    limited = threading.get_ident()

    def refusing(start):
        def refuse(*arguments, **options):
            if threading.get_ident() == limited:
                raise RuntimeError("can't start new thread")
            return start(*arguments, **options)

        return refuse

    def apply():
        monkeypatch.setattr(threading.Thread, "start", refusing(threading.Thread.start))
        monkeypatch.setattr(trio._threads, "start_thread_soon", refusing(trio._threads.start_thread_soon))

    return apply


async def test_a_lack_of_threads_only_fails_one_dial(no_new_threads, monkeypatch):
    monkeypatch.setattr(Credentials, "_read", lambda _: "loaded")
    credentials = Credentials(Tls("ca.crt"))
    no_new_threads()
    assert await credentials.present() == "loaded"
    with pytest.raises(Status, match="can't start new thread") as raised:
        await resolve("localhost:1", logs_slow_dns=False)
    assert raised.value.code == errors.UNAVAILABLE


@with_clients("blocking", "asyncio")
async def test_a_client_closes_without_a_new_thread(client, cluster, no_new_threads, monkeypatch):
    thread = client.thread
    no_new_threads()
    await done(client.close())
    monkeypatch.undo()
    assert thread.over.is_set


def test_a_callback_without_a_thread_leaves_no_watch(cluster, no_new_threads, monkeypatch):
    with etcd3.client(cluster.host, cluster.port) as client:
        no_new_threads()
        with pytest.raises(RuntimeError, match="thread"):
            client.add_watch_callback("k", print)
        monkeypatch.undo()
        assert not client.watcher._watches
