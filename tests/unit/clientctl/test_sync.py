"""The blocking client, against a server in this process."""

import _thread
import pydoc
import re
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from clientctl.errors import ClientClosed, InvalidRequest, LeaseLost, NotDone, WaitTimeout
from clientctl.requests import compare, put_request
from clientctl.sync import Client
from raftd.testing import Cluster
from tests.support.interruptions import at_line
from tests.support.waiting import BOUND_S, block_until


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client([cluster.endpoint]) as client:
        yield client
        client.delete(all_keys=True)


def test_keys(client: Client) -> None:
    revision = client.put("a", "1").header.revision
    assert client.get("a").kvs[0].value == b"1"
    assert client.txn([compare("a", "value", "=", "1")], [put_request("b", "2")]).succeeded
    assert [page.count for page in client.get_pages("", from_key=True)] == [2]
    assert client.delete("a", prefix=True).deleted == 1
    assert client.get("a", revision=revision).count == 1
    with pytest.raises(InvalidRequest, match="key is not provided"):
        client.put("", "1")


def test_a_watch_is_an_iterator(client: Client) -> None:
    client.put("jobs/1", "a")
    with client.watch("jobs/", prefix=True) as events:
        client.put("jobs/2", "b")
        client.delete("jobs/1")
        assert [next(events).kv.key for _ in range(2)] == [b"jobs/2", b"jobs/1"]


def test_another_thread_ends_an_iteration(client: Client) -> None:
    events = client.watch("k")
    seen: list[bytes] = []
    first = threading.Event()

    def read() -> None:
        for event in events:
            seen.append(event.kv.value)
            first.set()

    reader = threading.Thread(target=read)
    reader.start()
    while not first.is_set():  # the first step of the iteration begins the watch
        client.put("k", "v")
    events.close()
    reader.join()
    assert seen


def test_one_holder_at_a_time(cluster: Cluster, client: Client) -> None:
    order = []

    def hold_second() -> None:
        with Client([cluster.endpoint]) as other, other.lock("name"):
            order.append("second")

    with client.lock("name") as lock:
        second = threading.Thread(target=hold_second)
        second.start()
        while client.get("name/", prefix=True).count < 2:
            pass  # it is in the queue
        order.append("first")
        assert client.txn([lock.held], [put_request("guarded", "1")]).succeeded
    second.join()
    assert order == ["first", "second"]


def test_a_lost_lease_is_reported_when_its_block_ends(client: Client) -> None:
    def lose() -> None:
        with client.lease(2) as lease:
            client.put("alive", "1", lease=lease.id)
            client.lease_revoke(lease.id)
            while not lease.lost:
                client.get("alive")
            with pytest.raises(LeaseLost):
                lease.check()

    with pytest.raises(LeaseLost):
        lose()


def test_an_error_in_a_block_propagates(client: Client) -> None:
    with pytest.raises(ZeroDivisionError), client.lease(60) as lease:
        _ = 1 / 0
    assert client.lease_time_to_live(lease.id).TTL == -1


def test_an_election(client: Client) -> None:
    election = client.election("leader")
    with election.campaign("me") as leadership:
        leader = election.leader()
        assert leader is not None
        assert leader.value == b"me"
        leadership.proclaim("still me")
        assert next(election.observe()).value == b"still me"
    assert election.leader() is None


def test_ctrl_c_ends_a_wait(client: Client) -> None:
    def wait() -> None:
        with client.watch("never") as events:
            _thread.interrupt_main()
            next(events)

    with pytest.raises(KeyboardInterrupt):
        wait()
    assert client.put("k", "v").header.revision


@pytest.mark.parametrize("timeout", [0, 0.01])
@pytest.mark.parametrize(
    "take",
    [
        lambda client, **it: client.lock("name", **it),
        lambda client, **it: client.election("name").campaign(**it),
    ],
    ids=["lock", "campaign"],
)
def test_a_wait_that_times_out_leaves_the_queue(client, take, timeout):
    with take(client, timeout=timeout):  # it is free, so no time is needed
        with pytest.raises(WaitTimeout), take(client, timeout=timeout):
            pass
        assert client.get("name/", prefix=True).count == 1
    assert client.get("name/", prefix=True).count == 0


def test_a_watch_stays_open_after_a_timeout(client):
    with client.watch("k") as watch:
        with pytest.raises(TimeoutError):
            watch.receive(timeout=0)
        client.put("k", "v")
        assert watch.receive(timeout=BOUND_S).events[0].kv.value == b"v"


def test_a_watch_raises_if_no_server_is_reachable():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with Client([f"127.0.0.1:{unused.getsockname()[1]}"], timeout=0.05) as client:
            with pytest.raises(NotDone), client.watch("k"):
                pass
            with pytest.raises(NotDone):
                next(client.watch("k"))


def test_a_lease_can_be_passed_as_its_id(client):
    with client.lease(60) as lease:
        client.put("a", "", lease=lease)
        client.txn([], [put_request("b", "", lease=lease)])
        assert client.lease_time_to_live(lease, keys=True).keys == [b"a", b"b"]


def test_a_dropped_client_warns_and_ends_its_thread(cluster):
    client = Client([cluster.endpoint])
    client.put("k", "v")
    thread = client.thread
    with pytest.warns(ResourceWarning, match="unclosed"):
        del client
    block_until(lambda: thread.over.is_set)


def test_help_describes_blocking_use():
    text = pydoc.render_doc(Client, renderer=pydoc.plaintext)
    assert "dial_timeout" in Client.__doc__
    assert not re.findall(r"(?i)async ?(?:iter|with|for|context)|await ", text)


def test_a_closed_client_can_be_closed_again(cluster: Cluster) -> None:
    client = Client([cluster.endpoint])
    client.close()
    client.close()


def test_a_closed_client_refuses_to_be_used(cluster: Cluster) -> None:
    client = cluster.client()
    client.close()
    with pytest.raises(ClientClosed, match="this client is closed"):
        client.put("a", "1")


@pytest.mark.parametrize("first", ["put", "watch", "lease"])
def test_a_user_is_served_while_authentication_is_off(endpoint_of_either, first):
    with (
        Client([endpoint_of_either], user="ann", password="pw", timeout=BOUND_S) as client,
        ExitStack() as stack,
    ):
        if first != "put":
            stack.enter_context(client.watch("k") if first == "watch" else client.lease(60))
        assert client.put("k", "v").header.revision


def test_a_put_continues_in_a_new_session_when_its_own_has_expired(cluster, client):
    client.put("a", "1")
    cluster.advance_clock(3600, expire_held=True)
    client.put("a", "2")
    assert client.get("a").kvs[0].version == 2


def wait_until_gone(client, prefix):
    with client.watch(prefix, prefix=True) as watch:
        while client.get(prefix, prefix=True).count:
            watch.receive(timeout=BOUND_S)


@pytest.mark.parametrize(
    "take", [lambda it: it.lock("name", ttl=600), lambda it: it.election("name", ttl=600).campaign()]
)
def test_closing_a_client_ends_its_waits_and_leaves_their_queues(cluster, client, take):
    other = cluster.client()
    with take(client), client.watch("name/", prefix=True) as queue, ThreadPoolExecutor() as threads:
        leaders = other.election("name").observe()
        next(leaders)
        waits = [take(other).__enter__, other.watch("k").receive, leaders.__next__]
        waiting = [threads.submit(wait) for wait in waits]
        queue.receive(timeout=BOUND_S)
        other.close()
        assert [type(it.exception(BOUND_S)) for it in waiting] == [ClientClosed] * 3
        assert client.get("name/", prefix=True).count == 1


def test_ctrl_c_at_any_line_leaves_no_lock_held(client):
    def interrupt():
        raise KeyboardInterrupt

    def hold():
        with client.lock(f"locks/{number}", ttl=600):
            pass

    number = 1
    while at_line(number, interrupt, hold):
        number += 1
    assert number > 30
    with client.lock("after the others have been taken"):
        wait_until_gone(client, "locks/")


def test_a_signal_handler_at_any_line_of_a_call_can_wait_for_another_thread(client):
    with ThreadPoolExecutor(1) as thread:
        number = 1
        while at_line(
            number, lambda: thread.submit(client.get, "k").result(BOUND_S), lambda: client.get("k")
        ):
            number += 1
    assert number > 20


@pytest.mark.parametrize("finalize", ["leave", "close", "call"])
def test_a_finalizer_on_the_clients_own_thread_does_not_hang_it(cluster, client, finalize):
    other, outcomes, collected = cluster.client(), [], threading.Event()
    block = other.election("name", ttl=600).campaign()
    block.__enter__()

    class Garbage:
        def __del__(self):
            try:
                {
                    "leave": lambda: block.__exit__(None, None, None),
                    "close": other.close,
                    "call": lambda: other.get("k"),
                }[finalize]()
            except RuntimeError as error:
                outcomes.append(str(error))
            collected.set()

    other.thread.call_soon(Garbage)
    assert collected.wait(BOUND_S)
    assert len(outcomes) == (finalize == "call")
    if finalize == "call":
        block.__exit__(None, None, None)
    if finalize != "close":
        wait_until_gone(client, "name/")
    other.close()
