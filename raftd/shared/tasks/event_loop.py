"""Runs Trio with a fast path for sockets and threads: while no task is runnable, their callbacks are called
without a turn of Trio's scheduler.

One call wakes client, leader and follower up to seven times in all. Resuming a task each time makes a
blocking get or put 10 to 20 % slower. The daemons and `TrioThread` run this way; a program that calls
`trio.run` itself does not.
"""

import math
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeVar

import trio

from raftd.shared.transport.polling import Poller

_T = TypeVar("_T")
CallFromThread = Callable[[Callable[[], object]], None]

ROUNDS_PER_TURN: Final = 8
"""After this many rounds of callbacks Trio gets a turn, so that busy sockets cannot starve its own."""
_SLEEP_MAX_S: Final = 86_400.0
"""`poll` cannot wait much longer."""
_CLOCK_OFFSET_S: Final = 100_000.0
"""As with Trio's own clock, an offset exposes code that mixes its times with those of `time.monotonic`."""
_WAKEUPS_PER_READ: Final = 4096


class _Mailbox:
    """Carries calls from other threads to the poller."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller
        self._token = trio.lowlevel.current_trio_token()
        self._calls: deque[Callable[[], object]] = deque()
        # Reentrant, because a finalizer may run on a thread that holds it.
        self._closing = threading.RLock()
        self._is_open = True
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        poller.watch(self._reader, self._receive)

    def call(self, function: Callable[[], object]) -> None:
        with self._closing:
            if not self._is_open:
                self._token.run_sync_soon(function)
                return
            self._calls.append(function)
            with suppress(BlockingIOError):  # wake-ups are pending already
                self._writer.send(b"\0")

    def _receive(self) -> None:
        with suppress(BlockingIOError):
            self._reader.recv(_WAKEUPS_PER_READ)
        for _ in range(len(self._calls)):
            self._poller.call_soon(self._calls.popleft())

    def close(self) -> None:
        with self._closing:
            self._is_open = False
            while self._calls:
                self._token.run_sync_soon(self._calls.popleft())
        self._poller.forget(self._reader)
        self._reader.close()
        self._writer.close()


class _PollingClock(trio.abc.Clock):
    """Trio asks its clock how long to sleep whenever no task is runnable. This one spends that time serving
    the poller, and returns as soon as Trio has work of its own."""

    def __init__(self) -> None:
        self.mailbox: _Mailbox | None = None
        self._poller: Poller | None = None

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return _CLOCK_OFFSET_S + time.perf_counter()

    async def serve(self, main: Callable[..., Awaitable[_T]], *arguments: object) -> _T:
        """Run `main`, with the fast path if possible."""
        try:
            # Trio has no public way to ask whether it has work.
            self._runner = vars(trio)["_core"]._run.GLOBAL_RUN_CONTEXT.runner
            self._trio_epoll = select.poll()
            self._trio_epoll.register(self._runner.io_manager._epoll, select.POLLIN)
            self._idle_s()
        except AttributeError:  # a system without epoll, or a release of Trio with other internals
            pass
        else:
            self.mailbox = _Mailbox(Poller.get())
            self._poller = Poller.get()
        try:
            return await main(*arguments)
        finally:
            self._poller = None
            if self.mailbox is not None:
                self.mailbox.close()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        if self._poller is None:
            return deadline - self.current_time()
        for _ in range(ROUNDS_PER_TURN):
            idle_ms = math.ceil(self._idle_s() * 1000)
            # Trio's epoll contains the poller's. If only the former is ready, the event is Trio's own.
            if not (idle_ms > 0 and self._trio_epoll.poll(idle_ms) and self._poller.serve_readable()):
                break
        return 0

    def _idle_s(self) -> float:
        """Return how long Trio has nothing to do, unless a descriptor becomes ready."""
        due_at: float = self._runner.deadlines.next_deadline()
        return 0 if self._runner.runq else max(0, min(due_at - self.current_time(), _SLEEP_MAX_S))


def run(main: Callable[..., Awaitable[_T]], *arguments: object) -> _T:
    """Like `trio.run`."""
    clock = _PollingClock()
    return trio.run(clock.serve, main, *arguments, clock=clock)


def call_from_thread() -> CallFromThread:
    """Return a function like `TrioToken.run_sync_soon` for the current run, with the fast path if it has
    one."""
    clock = trio.lowlevel.current_clock()
    if isinstance(clock, _PollingClock) and clock.mailbox is not None:
        return clock.mailbox.call
    return trio.lowlevel.current_trio_token().run_sync_soon
