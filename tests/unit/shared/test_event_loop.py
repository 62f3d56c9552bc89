"""The event loop's fast path serves sockets and threads without a task, and delays none of Trio's work."""

import math
import os
import re
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from functools import partial, wraps
from pathlib import Path

import pytest
import trio
import trio.testing

from raftd.shared.tasks import event_loop
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.idle_polling import ROUNDS_PER_TURN
from raftd.shared.tasks.polling import Poller
from raftd.shared.tasks.priority import LoopPriority
from raftd.shared.tasks.timer import Timer
from tests.support.waiting import BOUND_S


@pytest.fixture(autouse=True, params=["installed Trio", "untested Trio"])
def has_fast_path(request, monkeypatch):
    if request.param == "untested Trio":
        monkeypatch.setattr(trio, "__version__", "0.999.0")
    return trio.__version__ == event_loop.TESTED_TRIO_VERSION


def on_event_loop(test):
    """Run an async test by `event_loop.run`. It fails if only its timeout woke the loop."""

    async def bounded(arguments):
        with trio.fail_after(BOUND_S) as scope:
            await test(**arguments)
        assert trio.current_time() < scope.deadline

    @wraps(test)
    def run(**arguments):
        event_loop.run(bounded, arguments)

    return run


@contextmanager
def watched(callback):
    """Yield the sending end of a socket that the poller watches. `callback` gets the receiving end."""
    reader, writer = socket.socketpair()
    with reader, writer:
        Poller.get().watch(reader, partial(callback, reader))
        try:
            yield writer
        finally:
            Poller.get().forget(reader)


def is_in_task():
    try:
        trio.lowlevel.current_task()
    except RuntimeError:
        return False
    return True


@on_event_loop
async def test_a_socket_is_served_without_a_task_and_the_task_that_it_wakes_runs(has_fast_path):
    in_task = []

    def readable(reader):
        reader.recv(1)
        in_task.append(is_in_task())
        served.set()

    with watched(readable) as writer:
        for _ in range(5):
            served = trio.Event()
            writer.send(b"x")
            await served.wait()
    assert in_task[1:] == [not has_fast_path] * 4


@on_event_loop
async def test_a_deadline_that_a_callback_brings_forward_is_kept():
    def readable(reader):
        reader.recv(1)
        scope.deadline = trio.current_time() + 0.001

    with watched(readable) as writer:
        for _ in range(3):
            with trio.CancelScope(deadline=math.inf) as scope:
                writer.send(b"x")
                await trio.sleep_forever()


@on_event_loop
async def test_a_socket_that_is_always_readable_starves_nothing():
    rounds = []
    with watched(rounds.append) as writer:
        writer.send(b"x")
        while not rounds:
            await trio.lowlevel.checkpoint()
        rounds.clear()
        left, right = trio.socket.socketpair()
        with left, right:
            await left.send(b"x")
            await trio.lowlevel.wait_readable(right)
        assert len(rounds) <= 4 * ROUNDS_PER_TURN
        await trio.to_thread.run_sync(int)


@on_event_loop
async def test_a_timer_fires_at_its_last_time_and_without_a_task(has_fast_path):
    in_task = []

    def fire():
        assert current_time() >= due_at
        in_task.append(is_in_task())
        fired.set()

    timer = Timer(fire, "test")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timer.run)
        for earlier_choice in (math.inf, -math.inf, current_time() + 2 * BOUND_S) * 20:
            fired, due_at = trio.Event(), current_time() + 0.002
            timer.set(earlier_choice)
            timer.set(due_at)
            await fired.wait()
        nursery.cancel_scope.cancel()
    assert len(in_task) == 60
    assert (False in in_task) == has_fast_path


@on_event_loop
async def test_a_timer_that_is_always_due_takes_turns_with_sockets_and_tasks():
    steps = []

    def fire():
        steps.append("timer")
        timer.set(-math.inf)

    timer = Timer(fire, "test")
    with watched(lambda _: steps.append("socket")) as writer:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(timer.run)
            writer.send(b"x")
            timer.set(-math.inf)
            while steps.count("timer") < 20:
                await trio.to_thread.run_sync(int)
            nursery.cancel_scope.cancel()
    assert "timer" * 4 not in "".join(steps)


@on_event_loop
async def test_a_timer_fires_while_a_task_never_sleeps_but_not_after_its_run():
    fired = []
    timer = Timer(partial(fired.append, None), "test")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timer.run)
        timer.set(current_time() + 0.001)
        while not fired:
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    timer.set(-math.inf)
    await trio.sleep(0.001)
    assert len(fired) == 1


def test_deployments_pin_a_tested_trio():
    """Before you list a new version, read its run loop. These tests then cover its fast path."""
    pins = (Path(__file__).parents[3] / "deploy/requirements.txt").read_text()
    assert re.search(r"^trio==(\S+)", pins, re.MULTILINE)[1] == event_loop.TESTED_TRIO_VERSION


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("has_epoll", [True, False])
def test_calls_from_a_thread_run_in_order_until_the_end(has_epoll, has_fast_path, monkeypatch):
    if not has_epoll:
        monkeypatch.setattr("raftd.shared.tasks.idle_polling.select", None)
    count, done, made = 10_000, [], []

    def send(call, numbers):
        for number in numbers:
            call(partial(done.append, number))

    def send_while_the_loop_is_busy(numbers):
        thread = threading.Thread(target=send, args=(made[0], numbers))
        thread.start()
        thread.join()

    async def main():
        made.append(event_loop.call_from_thread())
        assert (made[0] != trio.lowlevel.current_trio_token().run_sync_soon) == (has_fast_path and has_epoll)
        send_while_the_loop_is_busy(range(count))
        made[0]((arrived := trio.Event()).set)
        with trio.fail_after(BOUND_S):
            await arrived.wait()
        send_while_the_loop_is_busy(range(count, 2 * count))

    descriptors = len(os.listdir("/proc/self/fd"))
    event_loop.run(main)
    assert done == list(range(2 * count))
    assert len(os.listdir("/proc/self/fd")) <= descriptors
    with pytest.raises(trio.RunFinishedError):
        made[0](int)


CALL_AT_THE_END = """
import os, threading
from raftd.shared.tasks import event_loop

is_writing, has_ended = threading.Event(), threading.Event()

def write_late(descriptor, _):
    is_writing.set()
    has_ended.wait()
    print(os.readlink(f"/proc/self/fd/{descriptor}"))

async def main():
    threading.Thread(target=event_loop.call_from_thread(), args=(int,)).start()
    is_writing.wait()

os.eventfd_write = write_late
event_loop.run(main)
has_ended.set()
"""


def test_a_thread_that_calls_while_the_loop_ends_writes_to_no_other_file():
    output = subprocess.check_output([sys.executable, "-Pc", CALL_AT_THE_END], text=True, timeout=BOUND_S)
    assert output == "anon_inode:[eventfd]\n"


FEW_DESCRIPTORS = """
import gc, os, resource
from clientctl.threads.trio_thread import TrioThread

in_use = len(os.listdir("/proc/self/fd")) - 1
for spare in range(32):
    gc.collect()
    resource.setrlimit(resource.RLIMIT_NOFILE, (in_use + spare, 100))
    try:
        TrioThread()
    except OSError as error:
        print(error.strerror)
    else:
        print("started")
        break
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))  # glibc opens a library to end a thread
"""


def test_a_thread_without_descriptors_raises_instead_of_hanging():
    output = subprocess.check_output([sys.executable, "-c", FEW_DESCRIPTORS], text=True, timeout=BOUND_S)
    *refusals, last = output.splitlines()
    assert (set(refusals), last) == ({"Too many open files"}, "started")


@on_event_loop
async def test_a_background_thread_waits_until_the_loop_sleeps(monkeypatch):
    monkeypatch.setattr("raftd.shared.tasks.priority.WAIT_MAX_S", BOUND_S)
    event_loop.priority().loop_woke()
    priority, call_on_trio, resumed = event_loop.priority(), event_loop.call_from_thread(), trio.Event()
    thread = threading.Thread(target=lambda: (priority.yield_until(math.inf), call_on_trio(resumed.set)))
    thread.start()
    while thread.is_alive() and not priority._has_waiting_thread:
        pass  # the loop is busy
    assert thread.is_alive()
    await resumed.wait()
    thread.join()


def test_a_loop_that_never_sleeps_cannot_starve_a_background_thread():
    priority = LoopPriority()
    priority.loop_woke()
    priority.yield_until(math.inf)
    assert priority._has_waiting_thread
    priority.loop_sleeps()
    priority.loop_woke()
    priority.yield_until(0.0)
    assert not priority._has_waiting_thread, "after its deadline, the thread does not wait at all"


DAEMON = """
import sys, trio
from raftd.options import NodeConfiguration
from raftd.serving.process import daemon

async def main(configuration, process):
    return 0

trio.__version__ = sys.argv.pop()
sys.exit(daemon.run(NodeConfiguration, "raftd", "", main))
"""


@pytest.mark.slow
def test_a_daemon_logs_that_it_has_no_fast_path(has_fast_path):
    command = [sys.executable, "-c", DAEMON, trio.__version__]
    log = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, timeout=BOUND_S)
    assert ("the fast event loop is disabled" in log) != has_fast_path


def test_the_current_time_is_that_of_the_current_run():
    async def is_trios():
        return trio.current_time() <= current_time() <= trio.current_time()

    assert event_loop.run(is_trios)
    assert trio.run(is_trios, clock=trio.testing.MockClock())
    with pytest.raises(RuntimeError):
        current_time()
