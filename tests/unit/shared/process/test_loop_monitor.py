"""The monitor reports a blocked event loop with its cause, by CPU time."""

from types import SimpleNamespace

import pytest
import structlog
import trio

from raftd.serving.process import loop_monitor
from raftd.shared.tasks import polling, timer
from raftd.shared.tasks.steps import long_steps


@pytest.fixture
def clocks(monkeypatch):
    """Clocks that advance only when the test says so."""
    now = SimpleNamespace(wall=1.0, process=0.0, thread=0.0)
    faked = SimpleNamespace(
        perf_counter=lambda: now.wall, process_time=lambda: now.process, thread_time=lambda: now.thread
    )
    monkeypatch.setattr(loop_monitor, "time", faked)
    monkeypatch.setattr(polling, "perf_counter", faked.perf_counter)
    monkeypatch.setattr(timer, "perf_counter", faked.perf_counter)
    long_steps.take()
    return now


@pytest.mark.parametrize(
    ("blocker", "cause"),
    [
        ("task", "the culprit"),
        ("callback", "compute"),
        ("timer", "its work"),
        ("thread", "another thread"),
        ("pause", ""),
    ],
)
async def test_a_long_step_is_logged_with_its_cause(autojump_clock, clocks, nursery, blocker, cause):
    def compute():
        clocks.wall += 0.3
        clocks.process += 0.3
        clocks.thread += 0.3

    async def task():
        compute()

    monitor = loop_monitor.LoopMonitor()
    with structlog.testing.capture_logs() as log:
        nursery.start_soon(monitor.run)
        await trio.sleep(1.01)
        if blocker == "task":
            nursery.start_soon(task, name=cause)
        elif blocker == "callback":
            polling.Poller.get().call_soon(compute)
        elif blocker == "timer":
            due = timer.Timer(compute, cause)
            due.set(trio.current_time())
            nursery.start_soon(due.run)
        else:
            clocks.wall += 0.3
            clocks.process += 0.3 * (blocker == "thread")
        await trio.sleep(1)
    assert [(line["cpu_ms"], cause in line["cause"]) for line in log] == [(300, True)] * bool(cause)
    assert monitor.longest_step_s == pytest.approx(0.3 * bool(cause))
    await trio.sleep(2 * loop_monitor.WINDOW_S)
    assert monitor.longest_step_s == 0
