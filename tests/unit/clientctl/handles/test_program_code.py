"""No code of a program runs on its client's thread. The table has the log handlers."""

import gc
import threading
import warnings

import pytest

from clientctl.handles import program_code
from clientctl.requests import compare, put_request
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S, block_until
from tests.unit.clientctl.three_clients import done, with_clients

threaded_clients = with_clients("blocking", "asyncio")


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


@threaded_clients
async def test_generators_and_callbacks_among_the_arguments(client, cluster):
    def note(value):
        on_thread.append(client.thread.is_current)
        return value

    on_thread = []
    await done(client.txn(map(note, [compare("k", "version", "=", 0)]), map(note, [put_request("k")])))
    client.watch("k", filters=map(note, ["noput"])).close()
    await done(client.sizes(progress=note))
    assert len(on_thread) >= 4
    assert not any(on_thread)


@pytest.mark.parametrize("drop", [lambda it: it.lease(5), lambda it: type(it)(it.endpoints)])
def test_a_hook_for_the_warning_about_a_handle_that_is_collected_there(cluster, drop):
    with cluster.client(timeout=BOUND_S) as client, warnings.catch_warnings():
        gc.collect()
        replies, handles = [], [drop(client)]
        warnings.simplefilter("always")
        warnings.showwarning = lambda *_: replies.append(client.get("k"))
        client.thread.call_soon(lambda: (handles.clear(), gc.collect()))
        block_until(lambda: replies)


def test_records_wait_in_order_for_a_slow_handler_and_for_a_thread(cluster, caplog, monkeypatch):
    class Slow:
        def __str__(self):
            assert may_go_on.wait(BOUND_S)
            return "slow"

    def refuse(thread):
        raise RuntimeError("can't start new thread")

    def log(argument):
        client.thread.call_soon(lambda: program_code.log("%s", argument))
        client.get("k")

    may_go_on = threading.Event()
    with cluster.client(timeout=BOUND_S) as client:
        client.get("k")
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            log("first")
        log(Slow())
        log("last")
        may_go_on.set()
        program_code.flush(BOUND_S)
    assert [it.getMessage() for it in caplog.records if it.name == "clientctl"] == ["first", "slow", "last"]
