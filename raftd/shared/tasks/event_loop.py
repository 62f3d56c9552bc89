"""Runs Trio with a fast path for sockets and threads: while no task is runnable, their callbacks are called
without a turn of Trio's scheduler.

One call wakes client, leader and follower up to seven times in all. Resuming a task each time makes a
blocking get or put 10 to 20 % slower. The daemons and `TrioThread` run this way; a program that calls
`trio.run` itself does not.

It reads three private attributes of Trio, so it is used only with `TESTED_TRIO_VERSION`.
"""

import time
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from raftd.shared.tasks.clock import read_by
from raftd.shared.tasks.idle_polling import IdlePolling
from raftd.shared.tasks.mailbox import Mailbox
from raftd.shared.tasks.polling import Poller
from raftd.shared.tasks.priority import LoopPriority

CallFromThread = Callable[[Callable[[], object]], None]

TESTED_TRIO_VERSION: Final = "0.35.0"
"""The fast path reads private attributes of Trio, whose meaning may change with any other version."""
_priority: Final[trio.lowlevel.RunVar[LoopPriority]] = trio.lowlevel.RunVar("LoopPriority")


class _SleepReporter(trio.abc.Instrument):
    """Without the fast path: tells other threads when Trio sleeps."""

    def __init__(self, priority: LoopPriority) -> None:
        self._priority = priority

    def before_io_wait(self, timeout: float) -> None:
        if timeout > 0:
            self._priority.loop_sleeps()

    def after_io_wait(self, timeout: float) -> None:
        self._priority.loop_woke()


class _PollingClock(trio.abc.Clock):
    """Trio asks its clock how long to sleep whenever no task is runnable. This one spends that time serving
    the poller, and returns as soon as Trio has work of its own."""

    def __init__(self, priority: LoopPriority) -> None:
        self.mailbox: Mailbox | None = None
        self.priority = priority
        self._polling: IdlePolling | None = None

    def start_clock(self) -> None:
        pass

    current_time = staticmethod(time.perf_counter)

    async def serve[T](self, main: Callable[[], Awaitable[T]]) -> T:
        """Run `main`, with the fast path if possible."""
        try:
            polling = IdlePolling(self.priority)
            self.mailbox = Mailbox(Poller.get())
        except AttributeError:  # no epoll
            trio.lowlevel.add_instrument(_SleepReporter(self.priority))
        else:
            self._polling = polling
        read_by(self.current_time)
        try:
            return await main()
        finally:
            read_by(None)
            self._polling = None
            if self.mailbox is not None:
                self.mailbox.close()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        if self._polling is None:
            return deadline - self.current_time()
        self._polling.serve()
        return 0


def untested_trio() -> str:
    """Return the installed version of Trio if it rules out the fast path, and otherwise an empty string."""
    return "" if trio.__version__ == TESTED_TRIO_VERSION else trio.__version__


def run[T](main: Callable[..., Awaitable[T]], *arguments: object) -> T:
    """Like `trio.run`."""
    loop_priority = LoopPriority()

    async def with_priority() -> T:
        _priority.set(loop_priority)
        return await main(*arguments)

    try:
        if untested_trio():
            return trio.run(with_priority, instruments=[_SleepReporter(loop_priority)])
        clock = _PollingClock(loop_priority)
        return trio.run(clock.serve, with_priority, clock=clock)
    finally:
        loop_priority.loop_sleeps()


def call_from_thread() -> CallFromThread:
    """Return a function like `TrioToken.run_sync_soon` for the current run, with the fast path if it has
    one."""
    clock = trio.lowlevel.current_clock()
    if isinstance(clock, _PollingClock) and clock.mailbox is not None:
        return clock.mailbox.call
    return trio.lowlevel.current_trio_token().run_sync_soon


def priority() -> LoopPriority:
    """Return the object through which other threads yield to the current run. Unless `run` has begun it,
    they never wait."""
    return _priority.get(LoopPriority())
