"""A poller that runs a callback for each readable socket, without a task per connection.

A task per connection would cost a wake-up and two more system calls for each request. Here all readable
sockets are served in one round, and the resulting output is sent at the end of the round.
"""

import select
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from time import perf_counter
from typing import Final, Protocol

import trio

from raftd.shared.limits import POLL_S
from raftd.shared.tasks.containment import name_of, report, spawn_detached, spawn_supervised
from raftd.shared.tasks.interrupts import uninterrupted
from raftd.shared.tasks.steps import NOTED_S, long_steps

_SOCKETS_PER_ROUND: Final = 256
"""After this many sockets, other tasks get to run."""
CALLBACK_ATTEMPTS: Final = 3
"""A deferred call that fails is retried, because most such calls process a queue in which other clients are
waiting."""


class Watched(Protocol):
    """A socket, or anything else with a file descriptor."""

    def fileno(self) -> int: ...


_Ready = Callable[[Sequence[tuple[int, int]]], None]
"""Receives the readable sockets as (file descriptor, events) pairs, as epoll returns them."""


class _EpollWaiter:
    """Waits for all sockets with one epoll instance."""

    def __init__(self, ready: _Ready) -> None:
        self._ready = ready
        self._epoll = select.epoll()
        spawn_supervised(self._run)

    def watch(self, watched: Watched) -> None:
        self._epoll.register(watched, select.EPOLLIN)

    def forget(self, watched: Watched) -> None:
        if not self._epoll.closed:
            self._epoll.unregister(watched)

    def serve(self) -> bool:
        readable = [] if self._epoll.closed else self._epoll.poll(0, _SOCKETS_PER_ROUND)
        self._ready(readable)
        return bool(readable)

    async def _run(self) -> None:
        try:
            while True:
                await trio.lowlevel.wait_readable(self._epoll.fileno())
                self.serve()
        except trio.Cancelled:
            self._epoll.close()
            raise


class _TaskWaiter:
    """Waits for each socket in its own task, which is slower; for systems without epoll."""

    def __init__(self, ready: _Ready) -> None:
        self._ready = ready
        self._waiting: dict[int, trio.CancelScope] = {}

    def watch(self, watched: Watched) -> None:
        scope = self._waiting[watched.fileno()] = trio.CancelScope()
        spawn_detached(partial(self._run, watched, scope), "connection")

    def forget(self, watched: Watched) -> None:
        self._waiting.pop(watched.fileno()).cancel()

    async def _run(self, watched: Watched, scope: trio.CancelScope) -> None:
        with scope:
            while not scope.cancel_called:
                await trio.lowlevel.wait_readable(watched)
                self._ready([(watched.fileno(), 0)])


class Poller:
    """One per Trio run; `get` returns it. An exception in a callback is only reported, because the
    poller serves all connections."""

    _current: Final[trio.lowlevel.RunVar[Poller | None]] = trio.lowlevel.RunVar("Poller", None)

    def __init__(self) -> None:
        self._readers: dict[int, Callable[[], None]] = {}
        self._due: list[Callable[[], object]] = []
        self._due_later: dict[Callable[[], object], int] = {}
        """The functions for `call_later`, each with the number of its failed attempts."""
        self._has_later_calls = trio.Event()
        self._at_deadlines: list[Callable[[], None]] = []
        self._is_in_round = False
        self._has_more_sockets = False
        self._idle_task: trio.lowlevel.Task | None = None
        """The task of `_end_turns`, while it sleeps."""
        waiter_class = _EpollWaiter if hasattr(select, "epoll") else _TaskWaiter
        self._sockets = waiter_class(self._read)

    @classmethod
    @uninterrupted
    def get(cls) -> Poller:
        poller = cls._current.get()
        if poller is None:
            poller = cls()
            cls._current.set(poller)
            spawn_supervised(poller._end_turns)
            spawn_supervised(poller._run_later_calls)
        return poller

    def watch(self, watched: Watched, readable: Callable[[], None]) -> None:
        """Call `readable` in each round in which the socket has data or has reached its end."""
        self._readers[watched.fileno()] = readable
        self._sockets.watch(watched)

    def forget(self, watched: Watched) -> None:
        """Stop watching a socket. Idempotent."""
        if self._readers.pop(watched.fileno(), None) is not None:
            self._sockets.forget(watched)

    def serve_readable(self) -> bool:
        """Run a round now, without waiting for the poller's task. Return False if it served no socket."""
        return isinstance(self._sockets, _EpollWaiter) and self._sockets.serve()

    @contextmanager
    def at_deadlines(self, function: Callable[[], None]) -> Iterator[None]:
        """During the block, let `serve_deadlines` call a function."""
        self._at_deadlines.append(function)
        try:
            yield
        finally:
            self._at_deadlines.remove(function)

    def serve_deadlines(self) -> None:
        """Run the functions of `at_deadlines`, because one of Trio's deadlines has passed. A `Timer` can thus
        fire and move its deadline without waking its task."""
        self._is_in_round = True
        for function in self._at_deadlines:
            _call(function)
        self._is_in_round = False
        self._call_due()

    @uninterrupted
    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function at the end of this round, or once all tasks that are ready now have run. It
        must be safe to call again if it raises."""
        self._due.append(function)
        if self._idle_task is not None and not self._is_in_round:
            idle, self._idle_task = self._idle_task, None
            trio.lowlevel.reschedule(idle)

    def defer_if_busy(self, function: Callable[[], object]) -> bool:
        """If a round is running and has further sockets to serve, call a function at its end and return
        True."""
        if self._has_more_sockets:
            self.call_soon(function)
        return self._has_more_sockets

    def call_later(self, function: Callable[[], None]) -> None:
        """Like `call_soon`, within `POLL_S`. Repeated requests are coalesced."""
        self._due_later[function] = 0
        self._has_later_calls.set()

    async def _run_later_calls(self) -> None:
        while True:
            await self._has_later_calls.wait()
            await trio.sleep(POLL_S)
            self._has_later_calls = trio.Event()
            due, self._due_later = self._due_later, {}
            for function, failures in due.items():
                self._call_deferred(function, failures)

    def _call_deferred(self, function: Callable[[], object], failures: int) -> None:
        if not _call(function) and failures + 1 < CALLBACK_ATTEMPTS:
            self._due_later[function] = failures + 1
            self._has_later_calls.set()

    def _read(self, events: Sequence[tuple[int, int]]) -> None:
        self._is_in_round = True
        for position, (descriptor, _) in enumerate(events, 1):
            self._has_more_sockets = position < len(events)
            # One callback may close another's socket.
            if (readable := self._readers.get(descriptor)) is not None:
                _call(readable)
        self._is_in_round = False
        self._call_due()

    async def _end_turns(self) -> None:
        """Make the calls that `call_soon` has queued outside a round."""

        def abort(_: object) -> trio.lowlevel.Abort:
            self._idle_task = None
            return trio.lowlevel.Abort.SUCCEEDED

        while True:
            self._call_due()
            self._idle_task = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(abort)

    def _call_due(self) -> None:
        while self._due:
            due, self._due = self._due, []
            for function in due:
                self._call_deferred(function, 0)


def _call(function: Callable[[], object]) -> bool:
    """Return False if the function has failed."""
    began = perf_counter()
    try:
        function()
    except Exception as error:
        report("callback", error, function=name_of(function))
        return False
    if (took_s := perf_counter() - began) > NOTED_S:
        long_steps.note(name_of(function), took_s)
    return True
