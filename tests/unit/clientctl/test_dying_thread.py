"""Nobody waits for a client's thread that has died, and the thread starts under mod_wsgi."""

import signal
import sys
from types import SimpleNamespace

import pytest
import trio

from clientctl import tls
from clientctl.sync import Client
from clientctl.threads.trio_thread import ThreadEnded, TrioThread
from raftd.shared.tasks import event_loop
from tests.support.waiting import BOUND_S


def raising(error):
    def fail(*_):
        raise error

    return fail


@pytest.mark.parametrize(("kind", "raised"), [(ValueError, ValueError), (SystemExit, ThreadEnded)])
def test_a_thread_that_cannot_start_says_why(monkeypatch, kind, raised):
    monkeypatch.setattr(event_loop, "run", raising(kind("the cause")))
    with pytest.raises(raised, match="the cause"):
        TrioThread()


async def exit_in_a_task():
    raise SystemExit("the cause")


async def fail_in_a_callback():
    trio.lowlevel.current_trio_token().run_sync_soon(raising(ValueError("the cause")))
    await trio.sleep_forever()


@pytest.mark.parametrize("die", [exit_in_a_task, fail_in_a_callback])
def test_pending_and_later_calls_get_the_error(die):
    thread = TrioThread()
    for pending in (thread.start(trio.sleep_forever), thread.start(die)):
        assert pending.exception(BOUND_S).__cause__ is thread.failure is not None
    with pytest.raises(ThreadEnded, match="has failed"):
        thread.wait(trio.lowlevel.checkpoint)
    thread.stop()


@pytest.fixture
def like_mod_wsgi(monkeypatch):
    for module in (trio._core._wakeup_socketpair, trio._core._ki):
        monkeypatch.setattr(module, "is_main_thread", module.is_main_thread)  # restored after the test
    monkeypatch.setitem(sys.modules, "mod_wsgi", SimpleNamespace(process_group="", application_group="host|"))


def test_the_thread_starts_although_signal_handlers_are_ignored(like_mod_wsgi, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(signal, "signal", lambda number, handler: handler)
        TrioThread().stop()


def test_a_module_that_refuses_subinterpreters_gets_a_remedy(like_mod_wsgi, monkeypatch):
    monkeypatch.setattr(tls.Credentials, "__init__", raising(ImportError("no subinterpreters")))
    with pytest.raises(ImportError, match="WSGIApplicationGroup"):
        Client("unused.invalid:1", tls=tls.Tls("ca.crt"))
