"""Each handle, on each client, in each situation that an ordinary program puts it in."""

import asyncio
import importlib
import inspect
import pkgutil

import pytest
import trio

from clientctl import etcd3
from clientctl.client import Client
from clientctl.election import Election
from clientctl.job_queue import Queue
from clientctl.semaphore import Semaphore
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.handles.situations import SITUATIONS, Scene
from tests.unit.clientctl.handles.subjects import SUBJECTS, new_client
from tests.unit.clientctl.three_clients import block

IMPOSSIBLE = None
"""Trio cannot leave a block without exiting it, so a program cannot drop what only a block holds. Python
lets only one thread at a time run a generator."""
NO_KEY = NO_WAIT = None
"""The handle holds no key that it could report as lost, or has no wait that another thread could end."""


def unless(usual, **exceptions):
    return {"usual": usual, **exceptions}


HELD = "stays held, warns"
GUARDS = unless("function, coroutine", blocking="function, generator")
READER = {
    "dropped": "ends",
    "cancelled": "works",
    "shared": "each item once",
    "client_closed": "refused",
    "decorator": "TypeError",
    "keeps_failing": "logs",
    "hostile_log_handler": "logs",
    "key_deleted": NO_KEY,
    "closed_while_waiting": "ends",
}
ITERATOR = READER | {"entered_twice": "works", "closed": "refused"}
RAISES = {"keeps_failing": "raises", "hostile_log_handler": "raises", "closed_while_waiting": NO_WAIT}
LOCK = {
    "dropped": HELD,
    "cancelled": "works",
    "shared": "waits",
    "entered_twice": "waits",
    "closed": "works",
    "client_closed": "refused",
    "decorator": GUARDS,
    "keeps_failing": "logs",
    "hostile_log_handler": "logs",
    "key_deleted": unless("lost, cancelled", blocking="lost"),
    "closed_while_waiting": "WaitCancelled",
}
BLOCK = LOCK | {"dropped": unless(HELD, trio=IMPOSSIBLE), "shared": "refused", "entered_twice": "refused"}
TABLE = {
    "client": {
        "dropped": unless("ends, warns", trio=IMPOSSIBLE),
        "cancelled": "works",
        "shared": unless("works", trio="refused"),
        "entered_twice": unless("works", trio="refused"),
        "closed": unless("refused", asyncio="works"),
        "client_closed": "refused",
        "decorator": "TypeError",
        "key_deleted": NO_KEY,
        **RAISES,
    },
    "watch": ITERATOR | {"closed_while_waiting": unless("ends", trio="ClosedResourceError")},
    "observer": ITERATOR,
    "cache": READER
    | {
        "shared": unless("works", asyncio="refused"),
        "entered_twice": unless("works", asyncio="refused"),
        "closed": unless("refused", asyncio="works"),
        "decorator": unless("TypeError", asyncio="function, coroutine"),
        "closed_while_waiting": NO_WAIT,
    },
    "schedule": ITERATOR,
    "pages": ITERATOR | RAISES,
    "lease": BLOCK | RAISES | {"key_deleted": NO_KEY},  # a grant is a write; see also `test_failures.py`
    "lock": LOCK,
    "semaphore": LOCK | {"shared": "works", "entered_twice": "works"},
    "permit": LOCK,
    "leadership": BLOCK,
    # A registration writes its key again instead of reporting it as lost.
    "registration": BLOCK | {"key_deleted": NO_KEY, "closed_while_waiting": NO_WAIT},
    "job": BLOCK | {"closed_while_waiting": NO_WAIT},
    # As in python-etcd3, the events come from a generator, and outside a block only the program renews.
    "etcd3 watch": READER
    | {"cancelled": "ends", "shared": IMPOSSIBLE, "entered_twice": "no block", "closed": "ends"},
    "etcd3 lock": LOCK
    | RAISES
    | {"dropped": "expires, warns", "decorator": "TypeError", "key_deleted": NO_KEY},
    "etcd3 lease": {
        "dropped": "expires",
        "cancelled": "works",
        "shared": "works",
        "entered_twice": "no block",
        "closed": "no close",
        "client_closed": "refused",
        "decorator": "TypeError",
        "key_deleted": NO_KEY,
        **RAISES,
    },
}


def cells():
    for name, subject in SUBJECTS.items():
        for situation in SITUATIONS:
            for kind in subject.kinds:
                cell = TABLE[name][situation.__name__]
                result = cell.get(kind, cell["usual"]) if isinstance(cell, dict) else cell
                if result is not IMPOSSIBLE:
                    is_quick = kind == "blocking" and situation.__name__ in ("dropped", "decorator", "closed")
                    marks = () if is_quick else pytest.mark.slow
                    label = f"{name}-{situation.__name__}-{kind}"
                    yield pytest.param(subject, situation, kind, result, id=label, marks=marks)


# A handle that is only offered as a decorator is never entered.
@pytest.mark.filterwarnings("ignore:.*was never entered")
@pytest.mark.parametrize(("subject", "situation", "kind", "result"), list(cells()))
def test_cell(subject, situation, kind, result, monkeypatch, caplog):
    async def main():
        async with block(new_client(kind, cluster)) as client:
            return await situation(Scene(subject, kind, cluster, other, client, monkeypatch, caplog))

    async def on_trio():
        with trio.fail_after(BOUND_S):
            return await main()

    with Cluster() as cluster:
        other = cluster.client(timeout=BOUND_S)
        assert (trio.run(on_trio) if kind == "trio" else asyncio.run(main())) == result


NO_HANDLES = {
    *("Client.begin_reads", "Client.begin_writes", "Client.continue_session", "Client.has_sessions"),
    *("Semaphore.locked", "Client.lease_with_txn", "Queue.claim", "etcd3.Etcd3Client"),
    *("Semaphore.cancel", "Election.cancel", "Client.job_dispatchers", "Client.marker_leases"),
    *("Queue.stop", "Client.cache_of_range"),
}
"""These return plain values, are internal, or have the row of the client."""


def test_every_handle_has_a_row():
    """A method that need not be awaited returns a handle. The other clients have the same methods."""
    found = {
        f"{kind.__name__}.{name}"
        for kind in (Client, Election, Queue, Semaphore)
        for name, method in inspect.getmembers(kind, inspect.isroutine)
        if not name.startswith("_") and not inspect.iscoroutinefunction(method)
    }
    for module in pkgutil.iter_modules(etcd3.__path__, "clientctl.etcd3."):
        for name, kind in inspect.getmembers(importlib.import_module(module.name), inspect.isclass):
            if kind.__module__ == module.name and vars(kind).keys() & {"close", "release", "revoke"}:
                found.add(f"etcd3.{name}")
    assert found - NO_HANDLES == {method for subject in SUBJECTS.values() for method in subject.methods}
    assert TABLE.keys() == SUBJECTS.keys()
